"""The totals of exchanges and bytes continue after an emergency checkpoint."""

import signal

import lightning.pytorch as pl
import pytest
import torch
import torch.distributed as dist
from helpers.failing_fits import at, emergencies, fitting, spike
from helpers.forked_fit import Linear, fit, recorded
from helpers.own_nodes import run_nodes
from helpers.schemes import SCHEMES, strategy_of

pytestmark = [pytest.mark.forks, pytest.mark.faults]


class Counts(Linear):
    """Notes the bytes that were sent before the first step, and may fail within an epoch once it has sent some."""

    fails = False

    def on_train_batch_start(self, batch, batch_idx):
        sent = self.trainer.strategy.exchange.stats.bytes_sent
        recorded(self).setdefault("sent", sent)
        has_sent = self.global_rank == 0 and sent > 0  # asynchronous exchanges may take any number of steps
        if self.fails and has_sent and self.current_epoch >= 1 and batch_idx == 3:
            spike()


@pytest.mark.cases("downpour")
@pytest.mark.parametrize("name", ["elastic", "asynchronous", "local sgd", "downpour"])
def test_a_fit_continues_its_totals(tmp_path, name):
    def train(module, epochs, path=None):
        saving = {"enable_checkpointing": True, "callbacks": [pl.callbacks.ModelCheckpoint(tmp_path)]}
        return fit(tmp_path, module, strategy_of(name), max_epochs=epochs, ckpt_path=path, **saving)

    failing = Counts()
    failing.fails = True
    with pytest.raises(Exception, match="the loss has spiked"):
        train(failing, 1000)
    [path] = emergencies(tmp_path)
    saved = torch.load(path, weights_only=True)
    sent = [rank["sent"] for rank in train(Counts(), saved["epoch"] + 2, path)]
    assert min(sent) >= saved["lightning_gossip"]["totals"]["bytes_sent"] > 0


def test_a_loop_on_two_nodes_continues_its_totals(tmp_path):
    def body(rank):
        dist.init_process_group("gloo")
        model = torch.nn.Linear(1, 1)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        with SCHEMES["elastic"].loop(model) as replicas:
            if saved := emergencies(tmp_path):
                replicas.load(saved[0])
                return replicas.stats.exchanges, replicas.stats.bytes_sent
            replicas.save_on_exception("saved", dict)
            for _ in range(5):
                with replicas.step():
                    model(torch.ones(1)).backward()
                    optimizer.step()
            replicas.wait_for_all()
            torch.save((replicas.stats.exchanges, replicas.stats.bytes_sent), tmp_path / f"totals_{rank}")
            raise KeyboardInterrupt

    run_nodes(tmp_path, "ab", body)
    before = [torch.load(tmp_path / f"totals_{rank}") for rank in range(2)]
    assert before[0][0] == 5
    assert run_nodes(tmp_path, "ab", body) == before


@pytest.mark.long
def test_the_last_checkpoint_after_ctrl_c_on_two_nodes_has_the_totals(tmp_path):
    class Notes(pl.Callback):
        def on_train_start(self, trainer, module):
            (tmp_path / f"sent_{trainer.global_rank}").write_text(str(trainer.strategy.exchange.stats.bytes_sent))

    run_nodes(tmp_path, "ab", fitting(at(3, lambda _: signal.raise_signal(signal.SIGINT))))
    assert None not in run_nodes(tmp_path, "ab", fitting(Notes()))
    assert all(int((tmp_path / f"sent_{rank}").read_text()) > 0 for rank in range(2))
