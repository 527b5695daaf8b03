"""Every strategy counts the bytes that it receives, and the report's traffic has both directions."""

import pandas as pd
import pytest
import torch
from helpers.forked_fit import Linear, fit, recorded, regression
from helpers.schemes import strategy_of
from torch.utils.data import DataLoader

from lightning_gossip import DownpourStrategy, GossipMonitor, RankTensorBoardLogger
from lightning_gossip.tools.report.command import write_report

pytestmark = pytest.mark.forks


class Counted(Linear):
    def __init__(self):
        super().__init__()
        self.unused = torch.nn.Parameter(torch.zeros(4096))

    def on_train_end(self):
        recorded(self)["stats"] = vars(self.trainer.strategy.exchange.stats)


def train(folder, strategy, **options):
    ranks = fit(folder, Counted(), strategy, train=DataLoader(regression(256), 4), max_epochs=1, **options)
    return pd.DataFrame([rank["stats"] for rank in ranks])


@pytest.mark.cases("asynchronous")
@pytest.mark.parametrize("scheme", ["push", "asynchronous", "outer step", "local sgd", "diloco, fragments"])
def test_peers_receive_what_the_others_have_sent(tmp_path, scheme):
    stats = train(tmp_path, strategy_of(scheme))
    assert stats["bytes_received"].tolist() == stats["bytes_sent"].tolist()[::-1]
    assert stats["bytes_received"].sum() > 0


@pytest.mark.cases("None")
@pytest.mark.parametrize("wire_dtype", [None, "int8"])
def test_frequent_pulls_are_more_traffic(tmp_path, wire_dtype, monkeypatch):
    monkeypatch.setattr("lightning_gossip.tools.report.figures.draw", lambda *args, **kwargs: [])
    monkeypatch.setenv("LIGHTNING_GOSSIP_RUN_FOLDERS", "{}")  # restored afterwards
    counted = {}
    for n_pull in (1, 16):
        strategy = DownpourStrategy(n_push=16, n_pull=n_pull, wire_dtype=wire_dtype, start_method="fork")
        logger = RankTensorBoardLogger(tmp_path / "logs")
        stats = train(tmp_path, strategy, logger=logger, callbacks=[GossipMonitor()])
        bytes_a_weight = stats["bytes_received"] / stats["pulls"] / 4096
        assert bytes_a_weight.between(4 if wire_dtype is None else 1, 4.1).all()
        counted[n_pull] = (stats["bytes_sent"] + stats["bytes_received"]).mean()
    write_report([tmp_path / "logs"], tmp_path / "report")
    table = pd.read_csv(tmp_path / "report" / "groups.csv").set_index("setting: n_pull")
    assert table["exchange_bytes_per_rank"].to_dict() == pytest.approx(counted)
    assert table["traffic_bytes_per_rank"][1] > table["traffic_bytes_per_rank"][16] > counted[16]
