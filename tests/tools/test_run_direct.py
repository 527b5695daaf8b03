"""The ports and arguments of ``lightning-gossip run --direct``. test_run_behind_routers.py has its paths."""

import re
import socket
import ssl
from contextlib import ExitStack

import pytest
from helpers.waiting import LIMIT
from one_port import PLAIN, SECRET, Run

from lightning_gossip.tools.run.keys import context_of

pytestmark = pytest.mark.forks


@pytest.fixture
def run(tmp_path):
    with ExitStack() as stack:
        yield Run(tmp_path, stack)


def answer_to(port, context):
    with socket.create_connection(("127.0.0.1", port), LIMIT) as plain, context.wrap_socket(plain) as secure:
        secure.suppress_ragged_eofs = False
        secure.sendall(b'["nonsense"]\n')
        return secure.recv(1), secure.session.has_ticket


def test_every_port_refuses_a_client_without_the_secret(run):
    run.lead("--direct", PLAIN, run.folder, machines=4)  # no rank starts while a node is missing
    members = [run.join("--direct", "--port", run.port, PLAIN, run.folder) for _ in range(2)]
    for member in members:
        member.await_text("are direct")
    ports = {run.port, *(int(re.search(r"listening at 127.0.0.1:(\d+)", each.output())[1]) for each in members)}
    assert len(ports) == 3
    for port in ports:
        for stranger in (context_of("0" * 32, False), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)):
            stranger.check_hostname, stranger.verify_mode = False, ssl.CERT_NONE
            with pytest.raises((ssl.SSLError, ConnectionError)):
                answer_to(port, stranger)
        assert answer_to(port, context_of(SECRET, False)) == (b"", True)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--advertise 4000", "`--advertise` needs `--direct`"),
        (
            "--direct --advertise host",
            "`--advertise` must be HOST:PORT or PORT, with a port from 1 to 65535; got 'host'",
        ),
        ("--direct --advertise 4000 --port {port}", "`--direct` cannot listen at 127.0.0.1:"),
    ],
)
def test_an_unusable_address_is_an_error(run, options, message):
    run.lead("--direct", PLAIN, run.folder, machines=3)
    member = run.join(*options.format(port=run.port).split(), PLAIN, run.folder)
    assert member.wait() == 1
    assert message in member.last_line()
