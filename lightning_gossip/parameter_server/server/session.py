"""The shard's side of one link: receive a request, check it and answer it, until the worker disconnects."""

from __future__ import annotations

import logging
from dataclasses import asdict
from datetime import timedelta
from typing import Any

from lightning_gossip.parameter_server.messages import PAYLOADS, Payload, receive, receive_json, send
from lightning_gossip.parameter_server.protocol import Answer, Message, ProtocolError, Setup, fields, require
from lightning_gossip.parameter_server.server.shard import Shard
from lightning_gossip.parameter_server.server.worker_registry import WorkerRegistry
from lightning_gossip.transport.header import Header
from lightning_gossip.transport.link import Link

log = logging.getLogger(__name__)


class Session:
    """Serves one link. All methods run in the link's thread.

    Args:
        link: link to the worker.
        registry: worker registry of the shard.
        timeout: time after which a silent worker is lost.
    """

    def __init__(self, link: Link, registry: WorkerRegistry, timeout: timedelta) -> None:
        self.worker = -1
        self.name = ""  # name of the worker in messages, known after its HELLO
        self._link = link
        self._registry = registry
        self._timeout = timeout

    def serve(self) -> None:
        """Answer requests until the worker disconnects.

        Raises:
            ProtocolError: if it sent an invalid message.
            RuntimeError: if the link broke, or the worker was silent for longer than the timeout.
        """
        shard = self._welcome()
        setup, goodbye = shard.setup, False
        try:
            buffer = setup.allocate()  # a request and its answer use it one after the other
            while not goodbye:
                header = self._next_header()
                require(header.kind in PAYLOADS and header.kind != Message.HELLO, f"unknown request {header}")
                takes, gives = PAYLOADS[header.kind]
                into = setup.allocate() if header.kind == Message.INITIALISE else buffer
                value = receive(self._link, header, takes, into, setup, self._timeout)
                goodbye = header.kind == Message.BYE
                position, value = self._act(shard, header, value)
                answer = Header(header.kind, header.step, 0, 0, position.version, position.others)
                self._reply(answer, gives, value, setup.fingerprint)
                del into, value  # not kept while this thread waits: it may be a copy of the whole state
        finally:
            self._registry.leave(self.worker, goodbye)

    def _act(self, shard: Shard, header: Header, value: Any) -> tuple[Answer, Any]:
        """Carry out a request with its payload; return the shard's position and the payload of the answer."""
        worker, number = self.worker, header.number
        match header.kind:
            case Message.PUSH:
                return shard.push(worker, number, value), None
            case Message.PULL:
                return shard.pull(worker, number, value), value
            case Message.PUSH_PULL:
                return shard.push_pull(worker, number, value), value
            case Message.INITIALISE:
                return shard.initialise(number, value, header.extra == 1, worker), None
            case Message.LOAD:
                return shard.load(number, value, header.extra == 1, worker), None
            case Message.READY:
                return shard.begin_all(number, worker), None
            case Message.STATUS:
                value = asdict(self._registry.status())
            case Message.SAVE:
                value = shard.save(number)
            case Message.DROP:
                if self._registry.drop(number, by=worker):
                    log.warning("dropped %s, which the run has lost; its pushes stay", shard.setup.name_of(number))
        return shard.position(worker), value

    def _welcome(self) -> Shard:
        header = self._next_header()
        require(header.kind == Message.HELLO, f"expected HELLO, got {header}")
        try:
            hello = fields(receive_json(self._link, header), {"worker": int, "setup": dict})
            shard = self._registry.join(hello["worker"], Setup.from_json(hello["setup"]))
        except ProtocolError as error:
            self._reply(Header(Message.REFUSED, header.step, 0), "json", str(error)[:4096])
            raise
        self.worker = hello["worker"]
        self.name = shard.setup.name_of(self.worker)
        self._reply(Header(Message.HELLO, header.step, 0, number=int(self._timeout.total_seconds() * 1000)))
        return shard

    def _next_header(self) -> Header:
        header = self._link.receive_header(self._timeout)
        extras = (0, 1) if header.kind in (Message.INITIALISE, Message.LOAD) else (0,)
        require(header.step >= 0 and header.number >= 0 and header.extra in extras, f"invalid request {header}")
        return header

    def _reply(self, header: Header, payload: Payload = "nothing", value: Any = None, layout: int = 0) -> None:
        send(self._link, header, payload, value, layout)
        self._link.flush()
