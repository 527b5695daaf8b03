"""What ranks compare at the start of a ``fit`` (:mod:`lightning_gossip.exchange.startup_checks`)."""

from torch.utils._pytree import tree_leaves
from torch.utils.data import DataLoader, DistributedSampler

from lightning_gossip.exchange.startup_checks import Facts, of_loader, of_optimizers, of_source
from lightning_gossip.trainer.internals import loaders
from lightning_gossip.trainer.internals.names import pl


def of_model(trainer: pl.Trainer) -> Facts:
    """Return the facts of the module and its optimizers; call it before schedulers or a checkpoint change them."""
    facts = of_optimizers(trainer.optimizers)
    module = type(trainer.lightning_module).__module__
    return facts if module == "__main__" else facts | of_source("the LightningModule's source file", module)


def of_data(trainer: pl.Trainer) -> Facts:
    """Return the facts of the loaded datasets that a ``DistributedSampler`` shards; others may be each rank's own."""
    facts: Facts = {}
    for stage, collection in (("training", trainer.train_dataloader), ("validation", trainer.val_dataloaders)):
        found = [loader for loader in tree_leaves(collection) if isinstance(loader, DataLoader)]
        for index, loader in enumerate(found):
            name = f"the {stage} dataset" if len(found) == 1 else f"{stage} dataset {index}"
            for sampler in (loader.sampler, getattr(loader.batch_sampler, "sampler", None)):
                if isinstance(sampler, DistributedSampler):
                    facts |= of_loader(name, loader, sampler)
                    if hasattr(getattr(sampler, "dataset", None), "_sampler"):  # Lightning's wrapper
                        facts |= of_loader(name, loader, loaders.wrapped_by(sampler))
                    break
    return facts
