"""The program with 4-bit LoRA of docs/howto/other_trainers.md, on two nodes with disks of their own.

It downloads SmolLM2-135M-Instruct, and needs root, iproute2 and `pip install -e '.[dev,libraries]'`.
"""

import json
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from helpers.hugging_face_trainers import on
from helpers.network_nodes import Machines
from helpers.waiting import LIMIT, until
from torch.distributed import TCPStore

trl = pytest.importorskip("trl")
peft = pytest.importorskip("peft")
pytest.importorskip("bitsandbytes")

pytestmark = [
    pytest.mark.forks,
    pytest.mark.launches,
    pytest.mark.faults,
    pytest.mark.soak,
    pytest.mark.timeout(9 * LIMIT),
]

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
PAGE = Path(__file__).parents[2] / "docs" / "howto" / "other_trainers.md"
SMALL = {
    "period=50": "period=2",
    "save_steps=200": "save_steps=4, per_device_train_batch_size=1, use_cpu=True, bf16=False, learning_rate=1e-3,"
    " gradient_checkpointing=False, disable_tqdm=True",
    "load_in_4bit=True)": "load_in_4bit=True), dtype='float32'",
    "trainer.train(": "trainer.add_callback(watching)\ntrainer.train(",
}


def downloaded():
    code = f"import huggingface_hub as h; print(h.snapshot_download({MODEL!r}, allow_patterns=['*.json', '*tensors']))"
    environment = {name: value for name, value in os.environ.items() if name != "RES_OPTIONS"}  # it turns off lookups
    done = subprocess.run(
        [sys.executable, "-c", code], env=environment, capture_output=True, text=True, timeout=4 * LIMIT
    )
    if done.returncode:
        pytest.skip(f"cannot download {MODEL}")
    return done.stdout.strip()


def test_a_process_rejoins_the_run_resumes_and_the_adapter_has_the_evaluated_loss(tmp_path):
    program = re.findall(r"```python no-run\n(.*?)```", PAGE.read_text(), re.DOTALL)[1]
    for old, new in (SMALL | {MODEL: downloaded()}).items():
        assert old in program
        program = program.replace(old, new)
    _ = trl.SFTTrainer  # imported once, and not again in each fork
    disks = [tmp_path / f"disk_{rank}" for rank in range(2)]
    for disk in disks:
        disk.mkdir()
        rows = ({"prompt": f"{k} and one is", "completion": f" {k + 1}"} for k in range(200))
        (disk / "chats.jsonl").write_text("\n".join(map(json.dumps, rows)))

    def steps(name):
        return list(map(int, (tmp_path / name).read_text().split())) if (tmp_path / name).exists() else []

    def start(name, rank, port, *more):
        def note(state, control, model):
            with (tmp_path / name).open("a") as file:
                print(state.global_step, file=file)
            control.should_training_stop |= bool(more) and len(steps(name)) == 2

        def run():
            import datasets

            os.chdir(disks[rank])
            datasets.config.HF_DATASETS_CACHE, datasets.config.HF_HUB_OFFLINE = disks[rank] / "cache", True
            sys.argv = ["train.py", machines.address(2), str(port), str(rank), *more]
            exec(program, names := {"watching": on(on_step_end=note)})
            if more and rank == 0:
                trainer = names["trainer"]
                evaluated = trainer.state.log_history[-1]["eval_loss"]
                trainer.model.load_adapter("adapter", "saved")
                trainer.model.set_adapter("saved")
                saved = trainer.evaluate()["eval_loss"]
                with trainer.model.disable_adapter():
                    before = trainer.evaluate()["eval_loss"]
                (tmp_path / "losses").write_text(json.dumps([before, evaluated, saved]))

        return machines.fork(rank, run, GLOO_SOCKET_IFNAME="eth0", TOKENIZERS_PARALLELISM="false")

    def await_steps(name, count, *processes):
        def has_steps():
            assert all(process.is_alive() for process in processes), [process.printed() for process in processes]
            return len(steps(name)) >= count

        until(has_steps, 3 * LIMIT, look=0.2)

    def finish(*processes):
        assert machines.exit_codes(processes, 3 * LIMIT) == [0, 0], [process.printed()[-3000:] for process in processes]

    def serve():
        stores = [
            TCPStore(machines.address(2), port, is_master=True, wait_for_workers=False) for port in (29500, 29501)
        ]
        while stores:
            signal.pause()

    with Machines(3, tmp_path) as machines:
        machines.fork(2, serve)
        killed, stays = start("killed", 0, 29500), start("stays", 1, 29500)
        await_steps("killed", 3, killed, stays)
        killed.kill()
        joined = start("joined", 0, 29500)
        await_steps("joined", 2, joined, stays)
        joined.terminate()
        stays.terminate()
        finish(joined, stays)
        end = steps("stays")[-1]
        assert steps("joined")[0] > 3
        assert steps("joined")[-1] == end
        assert [(disk / "runs" / f"checkpoint-{end}" / "adapter_config.json").exists() for disk in disks] == [
            False,
            True,
        ]

        resumed = [start(f"resumed_{rank}", rank, 29501, "--resume") for rank in range(2)]
        finish(*resumed)
    assert steps("resumed_0") == steps("resumed_1") == [end + 1, end + 2]
    assert not any("not from replicas" in process.printed() for process in resumed)
    before, evaluated, saved = json.loads((tmp_path / "losses").read_text())
    print(f"joined at step {steps('joined')[0]}, resumed at {end}; loss {before} before, {evaluated}, saved {saved}")
    assert saved == pytest.approx(evaluated, rel=1e-3)
    assert evaluated < before - 0.1
