"""The shard's side of one link: receive a request, check it and answer it, until the worker disconnects."""

import logging
import threading
from dataclasses import asdict, dataclass, field
from datetime import timedelta
from functools import partial
from typing import Any

from torch import Tensor

from lightning_gossip.parameter_server.differences import Mirror
from lightning_gossip.parameter_server.duplex import Duplex
from lightning_gossip.parameter_server.messages import PAYLOADS, Payload, receive, receive_json, send
from lightning_gossip.parameter_server.protocol import EXACT, Answer, Message, ProtocolError, Setup, fields, require
from lightning_gossip.parameter_server.server.shard import Shard
from lightning_gossip.parameter_server.server.worker_registry import WorkerRegistry
from lightning_gossip.transport.header import Header, LinkError
from lightning_gossip.transport.link import Link

log = logging.getLogger(__name__)


@dataclass
class History:
    """The requests that a shard has carried out for one worker, also across reconnections.

    Attributes:
        link: the worker's current link; None once it has ended. Requests on earlier links are rejected.
        carried_out: the number of requests that the shard has carried out.
        rejection: the error of a failed request, with which the shard also rejects a reconnection; empty if none.
    """

    link: Link | None
    carried_out: int = 0
    rejection: str = ""
    lock: threading.Lock = field(default_factory=threading.Lock)


class Session:
    """Serves one link. All methods except :meth:`end` run in the link's thread.

    Args:
        link: link to the worker.
        registry: worker registry of the shard.
        timeout: time after which a silent worker is lost.
        histories: the :class:`History` of each worker, by the name of its first link.
    """

    def __init__(self, link: Link, registry: WorkerRegistry, timeout: timedelta, histories: dict[str, History]) -> None:
        self.worker = -1
        self.name = ""  # name of the worker in messages, known after its HELLO
        self._link = link
        self._registry = registry
        self._timeout = timeout
        self._said_goodbye = False
        self._histories = histories
        self._history = History(link)

    def serve(self) -> None:
        """Answer requests until the worker disconnects.

        Raises:
            ProtocolError: if it sent an invalid message.
            RuntimeError: if the link broke, or the worker was silent for longer than the timeout.
        """
        shard, step = self._welcome()
        setup = shard.setup
        try:
            limit = int(self._timeout.total_seconds() * 1000)
            self._reply(Header(Message.HELLO, step, 0, number=limit, extra=self._history.carried_out))
            buffer = setup.allocate()  # a request and its answer use it one after the other
            mirror = None if setup.wire_dtype is None else Mirror(setup)
            duplex = Duplex(self._link, setup, mirror)
            while not self._said_goodbye:
                header = self._next_header()
                require(header.kind in PAYLOADS and header.kind != Message.HELLO, f"unknown request {header}")
                takes, gives = PAYLOADS[header.kind]
                value: Any
                if header.kind in (Message.DUPLEX, Message.CODED_DUPLEX):
                    value = buffer, duplex.receive(header, partial(shard.pull, self.worker, header.number), buffer)
                else:
                    value = self._receive(header, takes, setup, buffer, mirror)
                self._said_goodbye = header.kind == Message.BYE
                position, value = self._act_once(shard, header, value)
                if mirror is not None and gives == "parameters":
                    value = mirror.answer(header, value)
                answer = Header(header.kind, header.step, 0, 0, position.version, position.others)
                self._reply(answer, gives, value, setup.fingerprint)
                del value  # not kept while this thread waits: it may be a copy of the whole state
        except ProtocolError as error:
            self._history.rejection = str(error)
            raise

    def end(self) -> None:
        """Unregister the worker once the job of :meth:`serve` is done. Its thread may still be stuck in gloo."""
        with self._history.lock:
            if self._history.link is self._link:
                self._history.link = None
        if self.worker >= 0:
            self._registry.leave(self.worker, self._said_goodbye)

    def _receive(
        self, header: Header, takes: Payload, setup: Setup, buffer: list[Tensor], mirror: Mirror | None
    ) -> Any:
        into = setup.allocate() if header.kind == Message.INITIALISE else buffer
        if header.kind in EXACT:
            if mirror is None:
                raise ProtocolError(f"a compressed request without a `wire_dtype`: {header}")
            into = mirror.difference.payload
        value = receive(self._link, header, takes, into, setup, self._timeout)
        return value if mirror is None else mirror.received(header, value, buffer)

    def _act_once(self, shard: Shard, header: Header, value: Any) -> tuple[Answer, Any]:
        history = self._history
        with history.lock:
            if history.link is not self._link:
                raise LinkError("the worker has reconnected")
            try:
                result = self._act(shard, header, value)
            except Exception as error:
                history.rejection = str(error) or type(error).__name__
                raise
            history.carried_out += 1
        return result

    def _act(self, shard: Shard, header: Header, value: Any) -> tuple[Answer, Any]:
        """Carry out a request with its payload; return the shard's position and the payload of the answer."""
        worker, number = self.worker, header.number
        match EXACT.get(header.kind, header.kind):
            case Message.PUSH:
                return shard.push(worker, number, value, header.extra), None
            case Message.PULL:
                return shard.pull(worker, number, value), value
            case Message.PUSH_PULL:
                return shard.push_pull(worker, number, value, header.extra), value
            case Message.DUPLEX:
                update, read = value
                position, share = shard.push_for_share(worker, number, update, header.extra)
                return position, {"share": share, "missed": position.others - read.others}
            case Message.INITIALISE:
                return shard.initialise(number, value, header.extra == 1, worker), None
            case Message.LOAD:
                return shard.load(number, value, header.extra == 1, worker), None
            case Message.READY:
                return shard.begin_all(number, worker), None
            case Message.ASSIGN:
                shard.assign(worker, number, value)
            case Message.PAUSE:
                shard.pause(worker)
            case Message.RESUME:
                shard.resume(worker)
            case Message.STATUS:
                value = asdict(self._registry.status())
            case Message.SAVE:
                value = shard.save(number)
            case Message.DROP:
                if self._registry.drop(number, by=worker):
                    log.warning("dropped %s, which the run has lost; its pushes stay", shard.setup.name_of(number))
        return shard.position(worker), value

    def _welcome(self) -> tuple[Shard, int]:
        """Register the worker; return the shard, and the step in its HELLO."""
        header = self._next_header()
        require(header.kind == Message.HELLO, f"expected HELLO, got {header}")
        try:
            hello = receive_json(self._link, header)
            first_link = hello.pop("resumes", self._link.peer) if isinstance(hello, dict) else ""
            hello = fields(hello, {"worker": int, "setup": dict})
            self._take_over(f"{hello['worker']} {first_link}")
            shard = self._registry.join(hello["worker"], Setup.from_json(hello["setup"]))
        except ProtocolError as error:
            self._reply(Header(Message.REFUSED, header.step, 0), "json", str(error)[:4096])
            raise
        self.worker = hello["worker"]
        self.name = shard.setup.name_of(self.worker)
        return shard, header.step

    def _take_over(self, name: str) -> None:
        history = self._history = self._histories.setdefault(name, self._history)
        with history.lock:
            require(not history.rejection, history.rejection)
            earlier, history.link = history.link, self._link
        if earlier is not None and earlier is not self._link:
            earlier.fail("it has connected again")

    def _next_header(self) -> Header:
        header = self._link.receive_header(self._timeout)
        match EXACT.get(header.kind, header.kind):
            case Message.PUSH | Message.PUSH_PULL | Message.DUPLEX:
                extras = range(header.step + 1)  # the steps that it contains
            case Message.INITIALISE | Message.LOAD:
                extras = range(2)
            case _:
                extras = range(1)
        require(header.step >= 0 and header.number >= 0 and header.extra in extras, f"invalid request {header}")
        return header

    def _reply(self, header: Header, payload: Payload = "nothing", value: Any = None, layout: int = 0) -> None:
        send(self._link, header, payload, value, layout)
        self._link.flush()
