"""Detect threads of the package that outlive their run."""

import sys
import threading
import time
import traceback
from contextlib import contextmanager
from unittest.mock import patch

from helpers.waiting import SOON
from lightning_gossip.host.helper_thread import HelperThread, ThreadOwner
from lightning_gossip.transport.link import gloo_group


def package_threads():
    return {each for each in threading.enumerate() if isinstance(each, HelperThread) or each.name.startswith("staging")}


def is_leaked(thread):
    """Whether a thread still runs, except inside gloo's constructor.

    If the peer dies while a link connects, nothing can end that wait before its timeout. The package warns about it.
    """
    frame = sys._current_frames().get(thread.ident)
    return thread.is_alive() and (frame is None or frame.f_code is not gloo_group.__code__)


def still_running(threads, seconds=SOON):
    """Return the names of the threads that do not end by themselves."""
    deadline = time.monotonic() + seconds
    while (names := sorted(each.name for each in threads if is_leaked(each))) and time.monotonic() < deadline:
        time.sleep(0.002)
    return names


@contextmanager
def no_leaked_threads(seconds=SOON):
    """Fail if a closed run has left a thread. Once all runs are closed, threads without an owner count too."""
    before, owners, construct = package_threads(), [], ThreadOwner.__init__

    def recording(owner, name):
        construct(owner, name)
        owners.append(owner)

    with patch.object(ThreadOwner, "__init__", recording):
        yield
    threads = {thread for owner in owners if owner.is_closed for thread in owner.running}
    if owners and all(owner.is_closed for owner in owners):
        threads |= package_threads() - before
    names = still_running(threads, seconds)
    assert not names, f"a run has left threads behind: {names}\n{stacks_of(threads)}"


def stacks_of(threads):
    frames = sys._current_frames()
    return "\n".join("".join(traceback.format_stack(frames[each.ident])) for each in threads if each.ident in frames)
