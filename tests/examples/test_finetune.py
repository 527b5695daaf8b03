"""The fine-tuning example trains a pretrained model, and plain transformers and peft load the result."""

import json
import re
import runpy
import subprocess
import sys
from pathlib import Path
from statistics import fmean
from typing import Any

import pytest
import torch
from helpers.forked_ranks import run_program
from helpers.tiny_language import texts, tiny_model
from helpers.waiting import LIMIT

pytestmark = pytest.mark.forks

PROGRAM = Path(__file__).parents[2] / "examples" / "finetune.py"


def loss_of(model: Any, tokenizer: Any, text: str, context: int) -> float:
    """The loss as transformers computes it."""
    tokens = torch.tensor(tokenizer(text)["input_ids"])
    windows = tokens.unfold(0, context + 1, context)
    with torch.no_grad():
        return float(model(input_ids=windows, labels=windows).loss)


@pytest.mark.long
@pytest.mark.parametrize(("lora", "period"), [(8, "auto"), (8, "15"), (0, "15")])
def test_plain_libraries_load_the_fine_tuned_model(tmp_path: Path, lora: int, period: str) -> None:
    model, data = tiny_model(tmp_path / "pretrained"), texts(tmp_path / "texts")
    # At 0.03 the final loss of LoRA scatters with the order of the batches, which depends on timing under "auto".
    options = f"--model {model} --data-dir {data} --context 16 --batch-size 32 --lr 0.01 --lora {lora}"
    options += f" --period {period} --run-id run --log-dir {tmp_path}/logs --summary {tmp_path}/summary.json"
    printed = "\n".join(run_program(tmp_path, PROGRAM, options.split(), 2, HOME=str(tmp_path)))
    summary = json.loads((tmp_path / "summary.json").read_text())
    before, after = (float(loss) for loss in re.findall(r"(\d\.\d{4})", printed)[-2:])
    assert after == pytest.approx(summary["consensus_held_out_loss"], abs=1e-4)
    assert after < before - 0.2

    from peft import PeftModel
    from transformers import AutoModelForCausalLM, AutoTokenizer

    saved = tmp_path / "logs" / "finetune" / "run" / "model"
    pretrained = AutoModelForCausalLM.from_pretrained(model)
    loaded = PeftModel.from_pretrained(pretrained, saved) if lora else AutoModelForCausalLM.from_pretrained(saved)
    assert loss_of(loaded, AutoTokenizer.from_pretrained(saved), (data / "0.txt").read_text(), 16) < before - 0.2


def mean_fall_of_the_loss(folder: Path, options: str) -> float:
    """How much two ranks lower the tiny model's held-out loss, over three seeds."""
    folder.mkdir()
    words = (
        f"--model {tiny_model(folder / 'model')} --data-dir {texts(folder / 'texts')} --context 16 {options}".split()
    )
    falls = []
    for seed in range(3):
        printed = "\n".join(run_program(folder, PROGRAM, [*words, "--seed", seed], 2, HOME=str(folder)))
        before, after = map(float, re.findall(r"\d\.\d{4}", printed)[-2:])
        falls.append(before - after)
    return fmean(falls)


@pytest.mark.long
@pytest.mark.parametrize("factor", [pytest.param("", id="default"), "--adaptive-lr-scale=1"])
def test_replicas_learn_as_much_as_ddp_at_a_high_learning_rate(tmp_path: Path, factor: str) -> None:
    control = mean_fall_of_the_loss(tmp_path / "ddp", "--lr 0.03 --strategy all-reduce")
    fall = mean_fall_of_the_loss(tmp_path / "replicas", f"--lr 0.03 {factor}")
    assert fall > 0.85 * control


@pytest.mark.soak
@pytest.mark.launches
def test_a_model_of_hugging_face_learns_as_a_user_starts_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("RES_OPTIONS")  # the download needs the name lookups that conftest.py turns off
    options = "--devices 2 --text-bytes 8000 --context 32 --batch-size 4"
    command = [sys.executable, str(PROGRAM), *options.split(), "--log-dir", str(tmp_path)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=4 * LIMIT, check=False)
    assert done.returncode == 0, done.stderr[-3000:]
    before, after = map(float, re.findall(r"\d\.\d{4}", done.stdout)[-2:])
    assert after < before - 0.1


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--lora -1", "--lora must be at least 0, got -1"),
        ("--context 0", "--context must be at least 1, got 0"),
        ("--dirichlet 1", "distributes classes, and text has none"),
    ],
)
def test_invalid_options_end_with_status_2(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], options: str, message: str
) -> None:
    monkeypatch.syspath_prepend(PROGRAM.parent)
    monkeypatch.setattr(sys, "argv", ["finetune.py", *options.split()])
    with pytest.raises(SystemExit) as ended:
        runpy.run_path(str(PROGRAM), run_name="__main__")
    assert ended.value.code == 2
    assert message in capsys.readouterr().err


@pytest.mark.parametrize(("options", "expected"), [("", None), ("--wire-dtype int8", "int8")])
def test_downpour_does_not_take_an_examples_default_compression(monkeypatch, options, expected):
    monkeypatch.syspath_prepend(PROGRAM.parent)
    from common.command_line import make_parser, parse

    monkeypatch.setattr(sys, "argv", ["finetune.py", "--strategy=downpour", *options.split()])
    parser = make_parser("", devices=2, epochs=1, batch_size=16, lr=0.1)
    parser.set_defaults(wire_dtype="int4")
    assert parse(parser).strategy_object.scheme.wire_dtype == expected
