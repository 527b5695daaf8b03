"""Plain loops with accelerate and with PEFT."""

import warnings

import pytest
import torch
from helpers.hugging_face_trainers import made, run_ranks
from torch import nn

from lightning_gossip import LocalSGD

accelerate = pytest.importorskip("accelerate")

pytestmark = pytest.mark.forks


def test_ddp_around_a_replica_gets_a_warning_and_the_advice_works(tmp_path):
    def train(rank, way):
        accelerator, module = accelerate.Accelerator(cpu=True), nn.Linear(1, 1, bias=False)
        replicas = LocalSGD(module, period=50) if way == "before" else None
        model = accelerator.prepare_model(module, evaluation_mode=way == "advice")
        if way == "inner":
            with pytest.raises(ValueError, match=r"call `accelerator.prepare_model\(model, evaluation_mode=True\)`"):
                LocalSGD(model)
        optimizer, loader = accelerator.prepare(
            torch.optim.SGD(module.parameters(), 0.1), torch.utils.data.DataLoader(torch.arange(4.0).unsqueeze(1))
        )
        with replicas or LocalSGD(module, period=50) as replicas, warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            for x in loader:
                with replicas.step():
                    optimizer.zero_grad()
                    accelerator.backward((module if way == "unused" else model)(x).sum())
                    optimizer.step()
        return module.weight.grad.item(), sum("DDP still averages" in str(found.message) for found in caught)

    found = run_ranks(tmp_path, lambda rank: [train(rank, way) for way in ("before", "inner", "advice", "unused")])
    assert found == [[(2.5, 1), (2.5, 1), (own, 0), (own, 0)] for own in (2.0, 3.0)]


@pytest.mark.filterwarnings("ignore:fan_in_fan_out is set to False")
def test_adalora_is_refused(tmp_path):
    peft = pytest.importorskip("peft")
    model = peft.get_peft_model(made(), peft.AdaLoraConfig(total_step=10, target_modules=["c_attn"]))

    def body(rank):
        with pytest.raises(ValueError, match="AdaLoRA prunes ranks by the gradients"):
            with LocalSGD(model) as replicas, replicas.step():
                pass

    run_ranks(tmp_path, body, 1)
