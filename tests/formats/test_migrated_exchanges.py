"""What earlier releases did not store in the state of an exchange."""

import torch

from lightning_gossip.formats.exchanges import migrated


def test_a_resumed_run_of_an_earlier_release_continues_with_an_estimate_of_its_pulls():
    worker = {"stats": {"pushes": 2, "pulls": 6, "bytes_sent": 200}}
    assert migrated({"worker": worker}, torch.nn.Linear(1, 1), {})["worker"]["stats"]["bytes_received"] == 600
    assert migrated({"stats": {"bytes_sent": 200}}, torch.nn.Linear(1, 1), {})["stats"]["bytes_received"] == 200


def test_the_damping_of_orthogonalize_starts_anew_only_if_it_was_not_stored():
    module = torch.nn.Linear(1, 1)
    without = {"origins": {}, "hashes": {}}
    assert migrated({"orthogonalizer": without}, module, {})["orthogonalizer"] == without | {"damping": {}}
    stored = without | {"damping": {"weight/(1, 1)/0": 0.5}}
    assert migrated({"orthogonalizer": stored}, module, {})["orthogonalizer"] == stored
