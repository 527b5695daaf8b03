"""What it costs a GPU to tell a script's changes of parameters without a gradient from those of exchanges."""

import pytest
import torch
from helpers.forked_fit import Linear, fit, recorded, regression
from helpers.on_device import Accelerator, counts, needs_mock_gpu, on_device
from torch import nn
from torch.utils.data import DataLoader

from lightning_gossip import ElasticGossipStrategy
from lightning_gossip.replica.consensus import untrained


class WithUnused(Linear):
    def __init__(self, unused):
        super().__init__()
        self.unused = nn.ParameterList(torch.randn(5, dtype=torch.float64) for _ in range(unused))

    def on_train_batch_start(self, *_):
        recorded(self).setdefault("waits", []).append(counts["training"]["waits"])


@pytest.mark.long
@pytest.mark.device
@needs_mock_gpu
def test_all_parameters_without_a_gradient_share_one_wait_a_step(tmp_path):
    def waits_in_a_step(unused):
        options = {"accelerator": Accelerator(), "train": DataLoader(regression(80)), "max_epochs": 1}
        ranks = fit(tmp_path, WithUnused(unused), ElasticGossipStrategy(start_method="fork"), **options)
        return torch.tensor(ranks[0]["waits"]).diff().median().item()

    assert on_device(lambda: waits_in_a_step(10)) <= on_device(lambda: waits_in_a_step(0)) + 1


@pytest.mark.parametrize(
    ("events", "warns"),
    [("mix mix", False), ("set mix", True), ("mix set", True), ("mix set mix mix", True), ("mix set note", False)],
)
def test_only_the_scripts_changes_count(events, warns, monkeypatch, caplog):
    monkeypatch.setattr(untrained, "gathered_bytes", lambda own: [own, bytes([untrained._UNCHANGED, True])])
    monkeypatch.setattr(untrained, "group_rank", lambda: 0)
    (tracked := untrained.Untrained(module := nn.Linear(2, 2))).note()
    for event in events.split():
        if event == "mix":
            with tracked.ignoring():
                module.bias.data.add_(1)
        elif event == "set":
            module.bias.data.fill_(7)
        else:
            tracked.note_again()
    assert tracked.of_rank_zero({"bias": module.bias}, {"bias": b""}) == set()
    assert ("Only some ranks change the parameter 'bias'" in caplog.text) == warns
