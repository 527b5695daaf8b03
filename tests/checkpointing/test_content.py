"""Replica files count only for the content with which they were saved."""

import argparse
import copy
import pickle
from collections import UserDict, defaultdict

import numpy as np
import pytest
import torch

from lightning_gossip.checkpointing.content import first_change, hash_of, record_of
from lightning_gossip.checkpointing.disk import KEY, Disk, read_checkpoint
from lightning_gossip.checkpointing.trees import at, replaced
from lightning_gossip.formats import FORMAT
from lightning_gossip.formats.checkpoints import migrated


def checkpoint():
    flat = torch.arange(2**18 + 1, dtype=torch.float32)
    return {
        "state_dict": {"large": flat[1:].view(512, -1), "turned": flat[:6].view(2, 3).T, "half": flat[:3].bfloat16()},
        "optimizer_states": [
            {"state": {0: {"step": torch.tensor(3.0)}}, "groups": [{"lr": 0.1, "betas": (0.9, 0.99)}]}
        ],
        "callbacks": {"best": float("nan"), "history": np.arange(3), "counts": defaultdict(int, {torch.float32: 1})},
        "others": [argparse.Namespace(), {object()}, torch.eye(2).to_sparse(), torch.empty(0), np.float32(2)],
        KEY: {"step": 3},
    }


def test_the_record_survives_saving_and_copying(tmp_path):
    torch.save(saved := checkpoint(), tmp_path / "file")
    loaded = torch.load(tmp_path / "file", weights_only=False, mmap=True)
    loaded["state_dict"]["large"] = loaded["state_dict"]["large"].clone()
    assert record_of(loaded) == record_of(saved) == record_of(saved | {KEY: {"step": 4}})


def one_value(tensor):
    tensor[300, 7] += 1
    return tensor


@pytest.mark.parametrize(
    ("keys", "edit", "is_conversion"),
    [
        (("state_dict", "large"), one_value, False),
        (("state_dict", "large"), lambda tensor: tensor.flip(0), False),
        (("state_dict", "large"), torch.neg, False),
        (("state_dict", "large"), lambda tensor: tensor[:, [1, 0, *range(2, 512)]], False),
        (("state_dict", "large"), lambda tensor: tensor[:-1], False),
        (("state_dict", "large"), torch.Tensor.half, True),
        (("state_dict", "large"), lambda _: None, True),
        (("optimizer_states", 0, "groups", 0, "lr"), lambda _: 0.01, False),
        (("optimizer_states", 0, "groups", 0, "betas"), lambda _: (0.9, 0.9), False),
        (("callbacks", "history"), np.flip, False),
    ],
)
def test_an_edit_is_found_with_its_place(keys, edit, is_conversion):
    saved = checkpoint()
    found = record_of(replaced(saved, {keys: edit(copy.deepcopy(at(saved, keys)))}))
    place = {"state_dict": "state_dict/large", "optimizer_states": "optimizer_states/0/groups"}.get(keys[0], keys[0])
    assert first_change(record_of(saved), found, may_convert=False) == place
    assert first_change(record_of(saved), found, may_convert=True) == (None if is_conversion else place)
    assert hash_of(found) != hash_of(record_of(saved))


def test_added_and_removed_values_are_changes():
    small, large = record_of({"a": 1}), record_of({"a": 1, "b": 2})
    assert first_change(small, large, False) == first_change(large, small, False) == "b"


def test_the_hashes_stay_those_of_stored_checkpoints():
    """With other hashes, each of them would count as edited."""
    assert hash_of(record_of(checkpoint())) == "88909270"


def test_the_record_of_0_12_is_migrated_to_todays(monkeypatch):
    todays = record_of(checkpoint())
    monkeypatch.setattr("lightning_gossip.checkpointing.content.folded", dict)
    of_each_value = record_of(checkpoint())
    assert hash_of(of_each_value) == "3973816367", "as that release wrote it"
    assert migrated({"format": 1, "content": of_each_value}, "a.ckpt")["content"] == todays


@pytest.mark.parametrize("number", [FORMAT + 1, "2.0"])
def test_a_newer_format_is_refused_with_the_path(tmp_path, number):
    torch.save({KEY: {"format": number}}, tmp_path / "a.ckpt")
    with pytest.raises(
        ValueError, match=rf"a\.ckpt has format {number!r}, .* up to {FORMAT}\. Install a later release"
    ):
        read_checkpoint(Disk(), str(tmp_path / "a.ckpt"))


def test_a_mapping_that_computes_its_values_is_not_read():
    """A configuration of Hydra or OmegaConf raises for a missing value, and its interpolations change between runs."""

    class Configuration(UserDict):
        def __getitem__(self, name):
            raise LookupError(f"{name} cannot be resolved")

    record = record_of({"hyper_parameters": {"cfg": Configuration(folder="${hydra:runtime.output_dir}")}})
    assert list(record) == ["hyper_parameters"]


@pytest.mark.parametrize("entry", [int, np.int64, lambda index: {"id": index}], ids=["int", "numpy", "dict"])
def test_the_record_does_not_grow_with_a_vocabulary(entry):
    def record(size, **changed):
        vocabulary = {f"word/{index}": entry(index) for index in range(size)} | changed
        return record_of({"hyper_parameters": {"vocabulary": vocabulary, "weights": torch.ones(2)}})

    assert len(pickle.dumps(record(5000))) < len(pickle.dumps(record(2))) + 20
    edited = record(5000, **{"word/7": entry(8)})
    assert first_change(record(5000), edited, may_convert=True) == "hyper_parameters/vocabulary"


def test_a_writer_may_add_a_value_among_others():
    saved = record_of({"hyper_parameters": {"lr": 0.1, "depth": 2}})
    found = record_of({"hyper_parameters": {"lr": 0.1, "depth": 2, "writer": "mine"}})
    assert first_change(saved, found, may_convert=True) is None
    assert first_change(saved, found, may_convert=False) == "hyper_parameters"
