"""The limit on open files."""

import pytest

from lightning_gossip.host.open_files import allow_connections

resource = pytest.importorskip("resource")


@pytest.mark.parametrize(
    ("ranks", "hard", "expected"),
    [(4, 4096, []), (128, 4096, [2304]), (128, resource.RLIM_INFINITY, [2304]), (128, 2000, [2000]), (128, 1024, [])],
)
def test_the_soft_limit_rises_only_as_far_as_needed(monkeypatch, ranks, hard, expected):
    raised = []
    monkeypatch.setattr(resource, "getrlimit", lambda _: (1024, hard))
    monkeypatch.setattr(resource, "setrlimit", lambda _, limits: raised.append(limits))
    allow_connections(ranks, holds_store=True)
    assert raised == [(soft, hard) for soft in expected]


def test_a_hard_limit_that_is_too_low_raises_with_the_number_to_set(monkeypatch):
    monkeypatch.setattr(resource, "getrlimit", lambda _: (1024, 1024))
    allow_connections(256)
    with pytest.raises(RuntimeError, match=r"256 ranks .* limit of 1024.* `ulimit -n 4352`"):
        allow_connections(256, holds_store=True)
