"""Unusual kinds of tensors in a model, and which objects a replica file may load."""

from pathlib import Path
from typing import Any

import pytest
import torch
from helpers.forked_fit import Linear, fit, recorded, regression
from helpers.waiting import TIMEOUT
from lightning.pytorch import Trainer
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import Tensor, nn
from torch.utils.data import DataLoader

from lightning_gossip import DownpourStrategy, ElasticGossipStrategy
from lightning_gossip.replica.tensors import digest
from lightning_gossip.trainer.checkpoints import saving as checkpoints

pytestmark = pytest.mark.forks


def elastic(**kwargs: Any) -> ElasticGossipStrategy:
    return ElasticGossipStrategy(start_method="fork", timeout=TIMEOUT, **kwargs)


def loader() -> DataLoader[Any]:
    return DataLoader(regression(), 8)


KINDS: dict[str, Any] = {
    "float8_e4m3fn": lambda: torch.arange(6.0).to(torch.float8_e4m3fn),
    "float8_e5m2": lambda: torch.arange(6.0).to(torch.float8_e5m2),
    "float8_e8m0fnu": lambda: torch.tensor([1.0, 2.0, 4.0]).to(torch.float8_e8m0fnu),
    "expanded": lambda: torch.arange(3.0).expand(4, 3),
    "overlapping": lambda: torch.arange(6.0).unfold(0, 3, 1),
    "coo": lambda: torch.eye(3).to_sparse(),
    "csr": lambda: torch.eye(3).to_sparse_csr(),
    "csc": lambda: torch.eye(3).to_sparse_csc(),
    "bsr": lambda: torch.eye(4).to_sparse_bsr((2, 2)),
    "quantized": lambda: torch.quantize_per_tensor(torch.arange(3.0), 0.1, 0, torch.qint8),
    "conjugate": lambda: torch.randn(3, dtype=torch.complex64, generator=torch.Generator().manual_seed(1)).conj(),
    "bool": lambda: torch.tensor([True, False]),
    "uint4": lambda: torch.arange(4, dtype=torch.uint8).view(torch.uint4),
}


class Unusual(Linear):
    def __init__(self, kind: str, parameter: bool, persistent: bool = True) -> None:
        super().__init__()
        if parameter:
            self.unusual = nn.Parameter(KINDS[kind](), requires_grad=False)
        else:
            self.register_buffer("unusual", KINDS[kind](), persistent=persistent)

    def validation_step(self, batch: Any, batch_idx: int) -> None:
        super().validation_step(batch, batch_idx)
        recorded(self)["validated"] = digest(self.unusual)


@pytest.mark.cases("quantized-elastic")
@pytest.mark.parametrize("scheme", ["elastic", "downpour"])
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.filterwarnings("ignore:torch.quantize_per_tensor", "ignore:.*[Ss]parse .*tensor")
def test_a_buffer_of_any_kind_that_is_equal_on_all_ranks_is_not_changed(tmp_path: Path, kind: str, scheme: str) -> None:
    strategy = elastic() if scheme == "elastic" else DownpourStrategy(start_method="fork")
    persistent = kind not in ("expanded", "overlapping", "quantized", "uint4", "csr", "csc", "bsr", "conjugate")
    # other kinds cannot be loaded in place, with DDP either
    module = Unusual(kind, parameter=False, persistent=persistent)
    ranks = fit(tmp_path, module, strategy, max_epochs=2, val=loader())
    assert all(rank["validated"] == digest(KINDS[kind]()) for rank in ranks)


@pytest.mark.cases("bool", "coo", "expanded")
@pytest.mark.parametrize("kind", ["float8_e4m3fn", "float8_e5m2", "expanded", "coo", "bool"])
def test_a_frozen_parameter_of_any_kind_is_not_changed(tmp_path: Path, kind: str) -> None:
    class Hidden(Unusual):
        def state_dict(self, *args: Any, **kwargs: Any) -> Any:
            state = super().state_dict(*args, **kwargs)
            state.pop("unusual", None)
            return state

        def load_state_dict(self, state_dict: Any, strict: bool = True, assign: bool = False) -> Any:
            return super().load_state_dict(state_dict, strict=False, assign=assign)

    ranks = fit(tmp_path, Hidden(kind, parameter=True), elastic(), max_epochs=1, val=loader())
    assert all(rank["validated"] == digest(KINDS[kind]()) for rank in ranks)


def test_unusual_buffers_that_differ_get_rank_0s_values_if_writable(tmp_path: Path) -> None:
    class Differs(Linear):
        eight: Tensor
        expanded: Tensor

        def __init__(self) -> None:
            super().__init__()
            self.register_buffer("eight", torch.zeros(3, dtype=torch.float8_e4m3fn), persistent=False)
            self.register_buffer("expanded", torch.zeros(1, 3).expand(4, 3), persistent=False)
            self.register_buffer("graph", torch.eye(3).to_sparse(), persistent=False)

        def on_train_batch_start(self, batch: Any, batch_idx: int) -> None:
            self.eight.copy_(torch.full((3,), 1.0 + self.global_rank).to(torch.float8_e4m3fn))
            self.expanded[:1].fill_(1.0 + self.global_rank)
            self.graph = (torch.eye(3) * (1.0 + self.global_rank)).to_sparse()

        def look(self) -> list[float]:
            return [float(self.eight[0]), float(self.expanded[3, 2]), float(self.graph.to_dense()[0, 0])]

        def validation_step(self, batch: Any, batch_idx: int) -> None:
            recorded(self)["validated"] = self.look()

        def on_train_epoch_end(self) -> None:
            recorded(self)["after"] = self.look()

    ranks = fit(tmp_path, Differs(), elastic(), max_epochs=1, val=loader(), num_sanity_val_steps=0)
    assert [rank["validated"] for rank in ranks] == [[1, 1, 1], [1, 1, 2]], "each rank keeps its own sparse buffer"
    assert [rank["after"] for rank in ranks] == [[1, 1, 1], [1, 1, 2]], "replicas keep rank 0's values"


class Observed(Linear):
    """Resizes buffers in its first batch, as the observers of quantization-aware training do."""

    def __init__(self) -> None:
        super().__init__()
        for name, size in {"few": 0, "many": 2**15}.items():
            self.register_buffer(name, torch.zeros(size, dtype=torch.float64), persistent=False)

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        for buffer in self.buffers():
            if batch_idx == 0:
                buffer.resize_(buffer.numel() + 3)
            buffer[-3:] = batch[0].amin(0)
        recorded(self)["sizes"] = [len(buffer) for buffer in self.buffers()]
        return super().training_step(batch, batch_idx)


@pytest.mark.parametrize("strategy", ["elastic", pytest.param("downpour", marks=pytest.mark.long)])
def test_a_module_can_resize_its_buffers(tmp_path: Path, strategy: str) -> None:
    made = elastic() if strategy == "elastic" else DownpourStrategy(start_method="fork")
    ranks = fit(tmp_path, Observed(), made, max_epochs=1, val=loader())
    assert [rank["sizes"] for rank in ranks] == [[3, 2**15 + 3]] * 2


# -- untrusted objects in files -------------------------------------------------------------------------------------


class Recipe:
    """A user's own class in the hyperparameters."""

    def __init__(self, name: str) -> None:
        self.name = name


class Cooks(Linear):
    def __init__(self, recipe: Any = None) -> None:
        super().__init__()
        self.save_hyperparameters()

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        return super().training_step(batch, batch_idx) * (1 + self.global_rank)


def save(folder: Path, module: Any) -> Path:
    checkpoint = ModelCheckpoint(folder / "saved", "last")
    fit(folder, module, elastic(period=10**6), max_epochs=1, callbacks=[checkpoint], enable_checkpointing=True)
    return folder / "saved" / "last.ckpt"


def resumed_from_own_replicas(ranks: list[dict[str, Any]]) -> bool:
    return not torch.equal(ranks[0]["first"], ranks[1]["first"])


class RecordsStart(Cooks):
    def on_train_start(self) -> None:
        recorded(self)["first"] = self.layer.weight.detach().clone()


@pytest.mark.cases("environment")
@pytest.mark.parametrize("trust", ["argument", "environment", "safe globals"])
@pytest.mark.filterwarnings("ignore:Environment variable TORCH_FORCE_NO_WEIGHTS_ONLY_LOAD")
def test_replica_files_are_trusted_if_the_checkpoint_is(
    tmp_path: Path, trust: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = save(tmp_path, RecordsStart(Recipe("soup")))
    kwargs: dict[str, Any] = {}
    if trust == "environment":
        monkeypatch.setenv("TORCH_FORCE_NO_WEIGHTS_ONLY_LOAD", "1")
    elif trust == "argument":
        kwargs = {"weights_only": False}
    else:
        torch.serialization.add_safe_globals([Recipe])
    own: Any = Trainer.fit
    monkeypatch.setattr(Trainer, "fit", lambda self, *a, **k: own(self, *a, **k, **kwargs))
    ranks = fit(tmp_path, RecordsStart(Recipe("soup")), elastic(period=10**6), max_epochs=2, ckpt_path=path)
    torch.serialization.clear_safe_globals()
    assert resumed_from_own_replicas(ranks)


def test_a_refused_replica_file_is_not_reported_as_torn(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    class Adds(RecordsStart):
        def on_save_checkpoint(self, checkpoint: dict[str, Any]) -> None:
            if self.global_rank == 1:
                checkpoint["recipe"] = Recipe("salad")

    path = save(tmp_path, Adds())

    def warn(message: str) -> None:
        (tmp_path / "warnings.txt").open("a").write(message)

    monkeypatch.setattr(checkpoints, "rank_zero_warn", warn)
    ranks = fit(tmp_path, RecordsStart(), elastic(period=10**6), max_epochs=2, ckpt_path=path)
    assert not resumed_from_own_replicas(ranks)
    text = (tmp_path / "warnings.txt").read_text()
    for expected in ("test_unusual_tensors.Recipe", "add_safe_globals([Recipe])", "weights_only=False"):
        assert expected in text
    assert "torn" not in text


# -- trained parameters ---------------------------------------------------------------------------------------------


class Unfreezes(Linear):
    """One rank starts to train its bias at the third step, the other does not."""

    def __init__(self) -> None:
        super().__init__()
        self.layer.bias.requires_grad_(False)

    def on_train_batch_start(self, batch: Any, batch_idx: int) -> None:
        if batch_idx == 2:
            self.change()

    def change(self) -> None:
        self.layer.bias.requires_grad_(self.global_rank == 0)


class Wider(Unfreezes):
    def __init__(self) -> None:
        super().__init__()
        self.spare = nn.Parameter(torch.zeros(2))

    def change(self) -> None:
        if self.global_rank == 1:
            self.spare = nn.Parameter(torch.zeros(3))


class Renamed(Unfreezes):
    def change(self) -> None:
        if self.global_rank == 1:
            nn.utils.parametrize.register_parametrization(self.layer, "weight", nn.Identity())


@pytest.mark.cases("wider-True")
@pytest.mark.parametrize("shared_memory", [True, False])
@pytest.mark.parametrize(
    ("module", "message"),
    [
        (Unfreezes, r"'layer.bias' is shape \(1,\), torch.float64 on rank 0 but missing on rank 1"),
        (Wider, r"'spare' is shape \(2,\), torch.float32 on rank 0 but shape \(3,\), torch.float32 on rank 1"),
        (Renamed, r"'layer.parametrizations.weight.original' is missing on rank 0.*renamed"),
    ],
    ids=["unfrozen", "wider", "renamed"],
)
def test_the_error_names_trainable_parameters_that_differ_between_ranks(
    tmp_path: Path, module: Any, message: str, shared_memory: bool
) -> None:
    with pytest.raises(Exception, match=r"the ranks' trainable parameters differ.*" + message):
        fit(tmp_path, module(), elastic(shared_memory=shared_memory), max_epochs=1)
