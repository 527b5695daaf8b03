"""What a round of gossip preserves, for any choice of peers and any weights."""

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.extra.numpy import arrays

from lightning_gossip.rules.mixing import ElasticMixing, PullMixing, PushMixing, is_finite, mix


@st.composite
def rounds(draw):
    """Draw each rank's peer or -1, its 7 weights, and the size of a chunk."""
    ranks = range(draw(st.integers(2, 8)))
    choices = [draw(st.sampled_from([*(peer for peer in ranks if peer != rank), -1])) for rank in ranks]
    replicas = draw(arrays(np.float64, (len(ranks), 7), elements=st.floats(-100, 100)))
    return np.array(choices), torch.tensor(replicas), draw(st.integers(1, 8))


def mixed(rule, choices, snapshots, chunk):
    replicas = snapshots.clone()
    for rank, replica in enumerate(replicas):
        if received := [snapshots[peer] for peer in rule.transfers(choices, rank).receive_from]:
            weight, scratch = rule.weight(len(received)), replica.new_empty(chunk)
            assert mix(replica.split([2, 5]), snapshots[rank], received, weight, scratch)
    return replicas


@given(rounds(), st.floats(0.01, 1))
def test_elastic_gossip_applies_the_laplacian_and_keeps_the_mean(round_, alpha):
    choices, before, _ = round_
    chosen = torch.tensor(choices[:, None] == np.arange(len(choices)))
    edges = (chosen | chosen.T).double()
    after = mixed(ElasticMixing(alpha), *round_)
    torch.testing.assert_close(after, before - alpha * (edges.sum(0).diag() - edges) @ before, rtol=0, atol=1e-11)
    torch.testing.assert_close(after.mean(0), before.mean(0), rtol=0, atol=1e-11)


@pytest.mark.parametrize("rule", [PullMixing(), PushMixing()], ids=["pull", "push"])
@given(round_=rounds())
def test_gossiping_sgd_stays_within_the_range_of_the_replicas(rule, round_):
    after = mixed(rule, *round_)
    torch.testing.assert_close(after, after.clamp(*round_[1].aminmax(dim=0)), rtol=0, atol=1e-11)


@given(st.sampled_from([ElasticMixing(0.5), PullMixing(), PushMixing()]), rounds())
def test_each_snapshot_that_is_sent_is_expected(rule, round_):
    choices = round_[0]
    transfers = [(rank, rule.transfers(choices, rank)) for rank in range(len(choices))]
    sent = [(rank, peer) for rank, own in transfers for peer in own.send_to]
    assert sent == sorted((peer, rank) for rank, own in transfers for peer in own.receive_from)


@given(arrays(st.sampled_from([np.float16, np.float32, np.complex64, np.int64, np.bool_]), st.integers(0, 5)))
def test_the_quick_check_for_finite_values_equals_that_of_each_element(values):
    assert is_finite(torch.tensor(values)) == np.isfinite(values).all()
