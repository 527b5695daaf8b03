"""Lets the fork server that preloads this module outlast SIGTERM, as it does Ctrl-C.

The server still ends with its last client, and its children get the earlier handler. In any other process, importing
this module does nothing.
"""

import os
import signal
import sys


def _outlast_sigterm() -> None:
    server = os.getpid()
    earlier = signal.signal(signal.SIGTERM, signal.SIG_IGN)

    def restore() -> None:
        if os.getppid() == server:
            signal.signal(signal.SIGTERM, earlier)

    os.register_at_fork(after_in_child=restore)


if any("from multiprocessing.forkserver import main" in argument for argument in sys.orig_argv):
    _outlast_sigterm()
