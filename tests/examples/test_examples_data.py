"""Data of the examples: each worker's samples, and finding, decoding and batching image data."""

import argparse
import importlib
import re
import sys
from pathlib import Path
from typing import Any

import pytest
import torch
from helpers.fake_images import EXAMPLES, idx_files, image_folders, random_images

sys.path.insert(0, str(EXAMPLES))

from common import data_shards, image_data, training
from common.image_data import SOURCES, DataNotFoundError, ImageData
from common.tensor_data import Labelled, Sets, TensorLoader, shard_loader

LABELS = torch.arange(1000) % 10


def sampled(scheme: str, rank: int, epoch: int = 0, world_size: int = 3, **options: Any) -> list[int]:
    sampler = data_shards.make_sampler(scheme, LABELS, rank, world_size, seed=5, **options)
    sampler.set_epoch(epoch)  # type: ignore[attr-defined]
    return list(sampler)


@pytest.fixture(autouse=True)
def cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(image_data, "CACHE", tmp_path / "cache")
    return tmp_path / "cache"


@pytest.mark.parametrize("options", [{}, {"non_iid": 0.3}])
def test_fixed_shares_are_disjoint_equal_and_constant(options: dict[str, Any]) -> None:
    own = [sampled("fixed", rank, **options) for rank in range(3)]
    assert [len(set(share)) for share in own] == [333, 333, 333]
    assert len(set().union(*own)) == 999
    for rank, share in enumerate(own):
        later = sampled("fixed", rank, epoch=1, **options)
        assert set(later) == set(share)
        assert later != share
        assert sampled("fixed", rank, **options) == share


def test_reshuffled_shares_are_disjoint_equal_and_new_in_each_epoch() -> None:
    for epoch in range(2):
        own = [sampled("reshuffled", rank, epoch) for rank in range(3)]
        assert [len(share) for share in own] == [333, 333, 333]
        assert len(set().union(*own)) == 999
    assert set(sampled("reshuffled", 0, 0)) != set(sampled("reshuffled", 0, 1))


def test_each_rank_reads_the_whole_data_set_in_its_own_order() -> None:
    orders = [sampled("whole", rank, epoch) for rank in range(3) for epoch in range(2)]
    assert all(sorted(order) == list(range(1000)) for order in orders)
    assert len({tuple(order) for order in orders}) == 6


def test_mixtures_follow_the_dirichlet_distribution() -> None:
    """Mean 1/10 and variance 0.09 / (10 α + 1) of each of 10 classes."""
    generator = torch.Generator().manual_seed(0)
    for alpha in (0.5, 2.0, 50.0):
        drawn = torch.stack([data_shards.log_dirichlet(10, alpha, generator).exp() for _ in range(2000)])
        assert drawn.mean().item() == pytest.approx(0.1)
        assert drawn.var(0).mean().item() == pytest.approx(0.09 / (10 * alpha + 1), rel=0.06)


def test_a_smaller_alpha_gives_more_uneven_shares() -> None:
    def largest_class(alpha: float) -> float:
        """Return the share of a worker's most frequent class, as the mean over workers."""
        parts = [share for seed in range(5) for share in data_shards.dirichlet_shards(LABELS, 4, seed, alpha)]
        return float(torch.stack([LABELS[share].bincount().max() / len(share) for share in parts]).mean())

    found = [largest_class(alpha) for alpha in (0.01, 0.1, 1.0, 10.0, 1e4)]
    assert found == sorted(found, reverse=True)
    assert found[0] > 0.38  # a class of 100 samples is at most 0.4 of a share of 250
    assert found[-1] < 0.15  # equal proportions would be 0.1, of a sample of 250


def test_a_tiny_alpha_still_gives_shares_of_equal_size() -> None:
    for seed in range(20):
        parts = data_shards.dirichlet_shards(LABELS, 4, seed, 1e-4)
        assert sorted(torch.cat(parts).tolist()) == list(range(1000))
        assert [len(share) for share in parts] == [250] * 4


def test_batches_contain_the_samples_of_the_sampler() -> None:
    data = Labelled(torch.arange(1000).view(-1, 1), LABELS)
    sampler = data_shards.make_sampler("fixed", LABELS, 1, 3, seed=5)
    loader = TensorLoader(data, 50, sampler)
    batches = list(loader)
    assert len(loader) == len(batches) == 333 // 50
    assert torch.cat([b.inputs for b in batches]).flatten().tolist() == list(sampler)[:300]
    assert all(torch.equal(b.labels, b.inputs.flatten() % 10) for b in batches)
    whole = TensorLoader(data, 300)
    assert [len(b.labels) for b in whole] == [300, 300, 300, 100]
    assert len(whole) == 4


@pytest.mark.parametrize("scheme", data_shards.DATA_SHARDS)
@pytest.mark.parametrize("name", ["Iris", "MNIST", "CIFAR10"])
def test_the_scripts_dataloaders_yield_the_batches_of_the_benchmarks(name, scheme):
    args = argparse.Namespace(batch_size=150, data_shares=scheme, non_iid=None, seed=5)
    data, samples = getattr(importlib.import_module(name.lower()), name)(args), Labelled(torch.rand(1000, 2), LABELS)
    data.sets = Sets(samples, samples.part(torch.arange(300)), samples.part(torch.arange(300, 900)))
    data.trainer = argparse.Namespace(strategy=None, global_rank=1, world_size=3)

    def batches(*loaders):
        torch.manual_seed(0)
        return list(map(list, loaders))

    expected = batches(shard_loader(samples, args, data.trainer), *(TensorLoader(part, 256) for part in data.sets[1:]))
    loaded = batches(data.train_dataloader(), data.val_dataloader(), data.test_dataloader())
    torch.testing.assert_close(loaded, expected, rtol=0, atol=0)
    args.batch_size = 3003
    with pytest.raises(ValueError, match="lower --batch-size"):
        data.train_dataloader()


def test_the_on_demand_loader_has_only_complete_batches() -> None:
    loader = data_shards.balanced_loader(25, 4, Labelled(LABELS, LABELS).part)
    batches = list(loader)
    assert len(batches) == len(loader) == 6, "the incomplete batch is omitted"
    assert all(isinstance(batch, Labelled) and torch.equal(batch.inputs, batch.labels) for batch in batches)
    with pytest.raises(ValueError, match="3 samples are less than a worker's batch of 4"):
        data_shards.balanced_loader(3, 4, Labelled(LABELS, LABELS).part)


def test_a_share_smaller_than_a_batch_is_refused() -> None:
    with pytest.raises(ValueError, match="10 samples a worker are less than its batch of 11"):
        TensorLoader(Labelled(LABELS, LABELS), 11, data_shards.IndexSampler(torch.arange(10), 0, 0))


def options(data_dir: Path | None, **changed: Any) -> argparse.Namespace:
    common = {"batch_size": 10, "data_shares": "fixed", "non_iid": None, "seed": 1, "validate_on": "held-out"}
    return argparse.Namespace(**(common | {"data_dir": data_dir, "validation": 20} | changed))


def test_all_samples_of_torchvisions_files_are_read(tmp_path: Path) -> None:
    idx_files(tmp_path)
    data = ImageData(options(tmp_path), "mnist")
    data.prepare_data()
    train, validation, test = data.load()
    pixels, labels = random_images(120, 1, 28, 0)
    together = torch.cat([train.inputs, validation.inputs])
    assert len(validation.labels) == 20
    assert sorted(together.sum((1, 2, 3)).tolist()) == sorted(pixels.sum((1, 2, 3)).tolist())
    assert torch.equal(test.inputs, random_images(40, 1, 28, 1)[0])
    where = (pixels.flatten(1) == train.inputs[3].flatten()).all(1).nonzero()
    assert train.labels[3] == labels[where]
    whole = ImageData(options(tmp_path, validate_on="test"), "mnist").load()
    assert torch.equal(whole.train.inputs, pixels)
    assert torch.equal(whole.validation.inputs, whole.test.inputs)


def test_image_folders_are_decoded_once_and_again_when_they_change(
    tmp_path: Path, cache: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    image_folders(tmp_path)
    pixels, labels = random_images(30, 3, 8, 0)
    by_class = labels.argsort(stable=True)
    for _ in range(2):
        image_data.prepare(SOURCES["cifar10"], tmp_path)
        train, test = image_data.read(SOURCES["cifar10"], tmp_path)
        assert torch.equal(train.inputs, pixels[by_class])
        assert torch.equal(train.labels, labels[by_class])
        assert len(test.labels) == 10
    assert capsys.readouterr().out.count("Decoding 30 images") == 1
    assert [file.suffix for file in cache.iterdir()] == [".pt"]
    del train, test  # they map the cache, which Windows could not replace
    (tmp_path / "train" / "c0" / "0000.png").rename(tmp_path / "train" / "c1" / "0000.png")
    assert image_data.read(SOURCES["cifar10"], tmp_path)[0].labels.bincount()[:3].tolist() == [2, 4, 3]
    (tmp_path / "train" / "c1" / "0000.png").unlink()
    assert len(image_data.read(SOURCES["cifar10"], tmp_path)[0].labels) == 29


@pytest.mark.parametrize("damage", ["text", "size", "class"])
def test_errors_name_invalid_image_folders(tmp_path: Path, damage: str) -> None:
    image_folders(tmp_path)
    if damage == "text":
        (tmp_path / "train" / "c3" / "note.txt").write_text("not an image")
    elif damage == "size":
        image_folders(tmp_path, size=9, train=1, test=0)
    else:
        (tmp_path / "train" / "c3").rename(tmp_path / "train" / "d3")
    message = {"text": r"c3.note.txt is not an image", "size": r"\(3, 8, 8\)", "class": "same classes"}[damage]
    with pytest.raises(DataNotFoundError, match=message):
        image_data.prepare(SOURCES["cifar10"], tmp_path)


def test_an_error_names_missing_data(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    for variable in ("LOCAL_RANK", "SLURM_PROCID"):
        monkeypatch.delenv(variable, raising=False)
    with pytest.raises(SystemExit) as ended:
        training.prepare_before_launch(ImageData(options(tmp_path), "mnist"))
    assert ended.value.code == 2
    printed = capsys.readouterr().err
    for part in (f"No MNIST in {tmp_path}", "MNIST/raw", "torchvision.datasets.MNIST(root=DIR)", "DIR/train/<class>/*"):
        assert part in printed


def test_torchvision_and_pillow_are_needed_for_their_own_layout_only(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    image_folders(tmp_path / "folders")
    (tmp_path / "files" / SOURCES["cifar10"].mark).mkdir(parents=True)
    for name in ("torchvision", "torchvision.datasets"):
        monkeypatch.setitem(sys.modules, name, None)
    image_data.prepare(SOURCES["cifar10"], tmp_path / "folders")
    assert len(image_data.read(SOURCES["cifar10"], tmp_path / "folders")[0].labels)
    with pytest.raises(DataNotFoundError, match=r"CIFAR10.* torchvision.* is not installed\. Install it: pip install"):
        image_data.read(SOURCES["cifar10"], tmp_path / "files")
    (tmp_path / "folders").rename(tmp_path / "others")
    for name in ("PIL", "PIL.Image"):
        monkeypatch.setitem(sys.modules, name, None)
    with pytest.raises(DataNotFoundError, match=r"Pillow.* is not installed\. Install it: pip install"):
        image_data.prepare(SOURCES["cifar10"], tmp_path / "others")


@pytest.mark.parametrize("installed", [True, False])
def test_results_are_printed_with_and_without_rich(
    installed: bool, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    if not installed:
        for name in ("rich", "rich.console", "rich.table"):
            monkeypatch.setitem(sys.modules, name, None)
    training.print_rows(("model", "test accuracy"), [("replica of rank 0", "0.9600"), ("consensus", "0.9700")])
    printed = capsys.readouterr().out
    assert ("│" in printed) == installed
    for row in (r"model\W+test accuracy", r"replica of rank 0\W+0\.9600", r"consensus\W+0\.9700"):
        assert re.search(row, printed)


def test_an_error_names_a_failed_download(cache: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def no_network(*args: Any, **kwargs: Any) -> None:
        raise OSError("Network is unreachable")

    monkeypatch.setattr("urllib.request.urlopen", no_network)
    for name in ("mnist", "cifar10"):
        with pytest.raises(DataNotFoundError, match=f"(?s){re.escape(str(cache))}.*Without a network.*--data-dir"):
            image_data.prepare(SOURCES[name], None)


@pytest.mark.parametrize("held_out", [0, 120, -3])
def test_a_validation_set_must_leave_training_data(tmp_path: Path, held_out: int) -> None:
    idx_files(tmp_path)
    with pytest.raises(ValueError, match=f"--validation must be from 1 to 119: .* got {held_out}"):
        ImageData(options(tmp_path, validation=held_out), "mnist").load()


@pytest.fixture(params=["--data-dir", "cache"])
def mnist(request, tmp_path, cache, monkeypatch):
    """Return the folder with MNIST's files, and the value of --data-dir."""
    monkeypatch.setattr("urllib.request.urlopen", lambda *_, **__: pytest.fail("there is nothing to download"))
    data_dir = None if request.param == "cache" else tmp_path
    idx_files(data_dir or cache)
    return (data_dir or cache) / "MNIST" / "raw", data_dir


DAMAGES = {
    "empty": lambda content: b"",
    "cut in the header": lambda content: content[:6],
    "cut": lambda content: content[:-9],
    "overwritten": lambda content: content[:3] + b"\0" + b"\xff" * (len(content) - 4),
    "a web page": lambda content: b"<html>403 Forbidden</html>",
}


@pytest.mark.parametrize("damage", DAMAGES)
@pytest.mark.parametrize("name", ["train-images-idx3-ubyte", "t10k-labels-idx1-ubyte"])
def test_an_error_names_the_folder_of_a_damaged_file_of_mnist(mnist, name, damage):
    raw, data_dir = mnist
    (raw / name).write_bytes(DAMAGES[damage]((raw / name).read_bytes()))
    advice = "leave out --data-dir" if data_dir else "Delete it"
    for function in (image_data.prepare, image_data.read):
        with pytest.raises(DataNotFoundError, match=f"(?s)cannot read {re.escape(str(raw))}.*{advice}"):
            function(SOURCES["mnist"], data_dir)


def test_an_error_names_labels_of_other_images(mnist):
    raw, data_dir = mnist
    (raw / "train-labels-idx1-ubyte").write_bytes((raw / "t10k-labels-idx1-ubyte").read_bytes())
    with pytest.raises(DataNotFoundError, match="40 labels for 120 images"):
        image_data.read(SOURCES["mnist"], data_dir)


@pytest.mark.parametrize("name", SOURCES)
def test_an_error_says_which_files_belong_in_an_empty_folder(tmp_path, name):
    (tmp_path / SOURCES[name].mark).mkdir(parents=True)
    with pytest.raises(DataNotFoundError, match=f"(?s){re.escape(SOURCES[name].files)}.*leave out --data-dir"):
        image_data.prepare(SOURCES[name], tmp_path)


@pytest.mark.parametrize(("strategy", "ending"), [("all-reduce", " (computed)"), ("local-sgd", "")])
def test_the_traffic_of_ddp_is_marked_as_computed(capsys, strategy, ending):
    summary = {"example": "mnist", "strategy": strategy, "epochs": 1, "seconds": 1, "bytes_sent_per_rank": 2e6}
    training.print_table(summary | {"ranks": [0], "loss": [1], "consensus_loss": 1}, "loss")
    assert capsys.readouterr().out.splitlines()[-1].endswith(f"2.0 MB sent per rank{ending}")
