"""A rank without torch for ``lightning-gossip run``: it echoes at a port of the run until a file tells it to end."""

import json
import os
import signal
import socketserver
import subprocess
import sys
import threading
import time
from pathlib import Path

from lightning_gossip.host import forwarding


class Echo(socketserver.BaseRequestHandler):
    def handle(self):
        while data := self.request.recv(1 << 16):
            self.request.sendall(data)


def on_signal(number, frame):
    forwarding.announce()  # the launcher still serves
    Path(f"signal_{rank}").write_text(signal.Signals(number).name)
    if "stubborn" not in sys.argv:
        sys.exit(1)


rank = os.environ["RANK"]
signal.signal(signal.SIGINT, on_signal)
signal.signal(signal.SIGTERM, on_signal)
socketserver.ThreadingTCPServer.daemon_threads = True
server = socketserver.ThreadingTCPServer((forwarding.own_address(), 0), Echo)
threading.Thread(target=server.serve_forever, daemon=True).start()
forwarding.announce(lost_after=2 * ("elastic" in sys.argv))
child = subprocess.Popen(["sleep", "100"])
facts = {"pids": [os.getpid(), child.pid], "port": server.server_address[1], "environment": dict(os.environ)}
Path(f"new_{rank}").write_text(json.dumps(facts | {"argv": sys.argv, "has_torch": "torch" in sys.modules}))
Path(f"new_{rank}").rename(f"rank_{rank}")
try:
    while not (Path("enough").exists() or Path(f"fail_{rank}").exists()):
        time.sleep(0.02)
finally:
    child.kill()
sys.exit(3 * Path(f"fail_{rank}").exists())
