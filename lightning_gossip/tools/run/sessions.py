"""Connections between two launchers that outlive their TCP connections, so that ranks never see a break.

A *session* carries one local connection over a series of *lines*, by the :mod:`.resume_protocol`. The end that has
opened the session dials each line, and names the session first. The other end forgets the session first, so that a lost
last frame never leaves an end waiting that cannot dial.
"""

import asyncio
import secrets
import time
import weakref
from collections.abc import Awaitable, Callable
from contextlib import suppress
from itertools import count
from typing import NamedTuple

from lightning_gossip.tools.run.messages import tell
from lightning_gossip.tools.run.resume_protocol import END_FRAME, WINDOW, ProtocolError, StreamState
from lightning_gossip.tools.run.streams import CHUNK, Stream, spawn

TICK = 1.0
"""Seconds between two checks. Checks are counted instead of time, so that a pause of this process is no silence."""
HEARTBEAT, SILENCE = 3, 12
"""Checks between two heartbeats, and without any received byte until a line counts as broken."""
CHECKS_AFTER_RESET = 3
"""Checks for which a line that was reset is awaited, if the run need not wait for the node."""
RETRY = 0.25
"""Seconds between two attempts to dial."""


class Opening(NamedTuple):
    """What the dialing end says on each line; ``is_new`` until the other end has answered once."""

    id: str
    attempt: int
    is_new: bool


Dial = Callable[[Opening], Awaitable[Stream]]


class Session:
    """One end of a session.

    Args:
        owner: the sessions of this process.
        connect: returns the local connection.
        node: the node at the other end; None while that is unknown.
        dial: returns a line on which it has sent the opening; None at the end that accepts lines.

    Attributes:
        is_dispensable: returns whether to give up soon after a reset. A killed launcher looks like a dropped tunnel.
        on_resume: called when the other end answers on another line than the first.
        was_reset: whether a line has been closed or reset, and none has replaced it.
        task: ends when the local connection has closed.
    """

    def __init__(
        self, owner: Sessions, connect: Callable[[], Awaitable[Stream]], node: int | None, dial: Dial | None
    ) -> None:
        self.node = node
        self.attempt = -1
        self.was_reset = False
        self.is_dispensable: Callable[[], object] = lambda: False
        self.on_resume: Callable[[], None] = lambda: None
        self._owner = owner
        self._dial = dial
        self._state = StreamState()
        self._line: Stream | None = None
        self._accepted: asyncio.Queue[Stream] = asyncio.Queue()
        self._is_new = True
        self._silence = self._line_silence = self._since_reset = 0  # in checks
        self._has_room = asyncio.Event()
        self._has_data = asyncio.Event()
        self._ending = asyncio.Event()
        self.task = spawn(self._run(connect))

    @property
    def is_connected(self) -> bool:
        """Whether the other end has answered on the current line."""
        return self._line is not None and self._state.has_answer

    def accept(self, line: Stream, attempt: int) -> None:
        """Continue on ``line``, unless a later attempt has overtaken it."""
        if self._ending.is_set():
            _say_end(line)
        elif attempt <= self.attempt:
            line.abort()
        else:
            self.attempt = attempt
            self._drop_line("it has connected again")
            while not self._accepted.empty():
                self._accepted.get_nowait().abort()
            self._accepted.put_nowait(line)

    def end(self) -> None:
        """Give up. The local connection still gets what has arrived."""
        self._ending.set()

    async def _run(self, connect: Callable[[], Awaitable[Stream]]) -> None:
        jobs: list[asyncio.Task[None]] = []
        try:
            self._local = await connect()
            jobs += map(spawn, (self._keep_connected(), self._send(), self._acknowledge(), self._watch()))
            await self._ending.wait()
        except OSError:  # nothing listens at the port
            return
        finally:  # also when the launcher exits, which the other end then need not wait for
            self.end()
            self._owner.note_end(self)
            for job in jobs:
                job.cancel()
            if self._line is not None:
                _say_end(self._line)
            while not self._accepted.empty():
                _say_end(self._accepted.get_nowait())
            self._state = StreamState()  # frees the data
        self._local.close()
        with suppress(OSError):
            await asyncio.wait_for(self._local.writer.wait_closed(), self._owner.timeout)

    # -- lines --------------------------------------------------------------------------------------------------------

    async def _keep_connected(self) -> None:
        while self._dial is None:
            await self._receive(await self._accepted.get())
        name = secrets.token_hex(8)
        for attempt in count():
            self.attempt = attempt
            with suppress(OSError):
                await self._receive(await self._dial(Opening(name, attempt, self._is_new)))
                if self._state.has_answer and not self._ending.is_set():
                    continue
            await asyncio.sleep(RETRY)

    async def _receive(self, line: Stream) -> None:
        """Pass on what arrives on ``line``, until it breaks."""
        state = self._state
        self._line = line
        self._line_silence = 0
        state.connect()
        self._flush()
        while arrived := await line.read(2 * CHUNK):
            if line is not self._line:
                break
            self._silence = self._line_silence = 0
            had_answer = state.has_answer
            try:
                data = state.receive(arrived)
            except ProtocolError as error:
                tell(f"a connection to {_name(self.node)} has ended, because {error}")
                return self.end()
            if data and not self._local.is_closed():
                self._local.writer.write(data[0] if len(data) == 1 else b"".join(data))
            if state.has_answer and not had_answer:
                self._note_answer()
            if state.has_ended or (state.is_delivered and self._dial is None):
                return self.end()
            if state.peer_has_closed or state.received - state.acknowledged >= WINDOW // 16:
                self._has_data.set()
            self._has_room.set()
        if line is self._line:
            self.was_reset = True
            self._drop_line(str(line.error or "it was closed or reset"))
        return None

    def _note_answer(self) -> None:
        self._is_new = False
        self.was_reset = False
        self._since_reset = 0
        self._flush()
        self._owner.note_resume(self)
        if self.attempt:
            self.on_resume()

    def _drop_line(self, why: str) -> None:
        if (line := self._line) is not None:
            self._line = None
            line.abort()
            if not (self._state.has_closed or self._state.peer_has_closed):  # else the other node may have left
                self._owner.note_break(self, why)

    def _flush(self) -> None:
        outgoing = self._state.take_outgoing()
        if outgoing and self._line is not None and not self._line.is_closed():
            self._line.writer.write(outgoing)

    async def _watch(self) -> None:
        for check in count(1):
            await asyncio.sleep(TICK)
            self._silence += 1
            self._line_silence += 1
            self._since_reset += self.was_reset
            if check % HEARTBEAT == 0:
                is_taken = self._local.is_closed() or not self._local.writer.transport.get_write_buffer_size()
                self._state.acknowledge(self._state.received if is_taken else self._state.acknowledged)
                self._flush()
            if self._line_silence > SILENCE:
                self._drop_line(f"it was silent for {SILENCE * TICK:g} s")
            is_overdue = not self.is_connected and self._silence * TICK > self._owner.timeout
            if is_overdue or (self._since_reset > CHECKS_AFTER_RESET and self.is_dispensable()):
                self.end()

    # -- the local connection -----------------------------------------------------------------------------------------

    async def _send(self) -> None:
        while not self._state.has_closed:
            while not self._state.room:
                self._has_room.clear()
                await self._has_room.wait()
            self._state.send(await self._local.read(min(CHUNK, self._state.room)))
            self._flush()
            if self._line is not None:
                with suppress(OSError):
                    await self._line.writer.drain()

    async def _acknowledge(self) -> None:
        state = self._state
        while await self._has_data.wait():
            with suppress(OSError):
                await self._local.writer.drain()
            self._has_data.clear()
            state.acknowledge(state.received)
            self._flush()
            if state.peer_has_closed:
                self._local.close()
                if self._dial is None:
                    self.end()


class Sessions:
    """The sessions of one process. It logs one line when the first of them breaks, and one when all have resumed.

    Args:
        timeout: seconds of silence after which a session without a line ends.
    """

    def __init__(self, timeout: float) -> None:
        self.timeout = timeout
        self._accepted: dict[str, weakref.ref[Session]] = {}  # its task keeps a session alive until it has ended
        self._broken: set[Session] = set()
        self._began: float | None = None  # of the current outage
        self._resumed: float | None = None  # the last time in it that a session resumed

    def open(self, local: Stream, node: int, dial: Dial) -> Session:
        """Carry ``local`` to ``node``."""
        return Session(self, lambda: asyncio.sleep(0, local), node, dial)

    def accept(
        self, line: Stream, opening: Opening, connect: Callable[[], Awaitable[Stream]], node: int | None = None
    ) -> Session | None:
        """Continue or begin the session that ``opening`` names; return None if this process does not have it."""
        if opening.is_new and opening.id not in self._accepted:
            new = Session(self, connect, node, None)
            self._accepted[opening.id] = weakref.ref(new)
            # If its answers were lost, the other end dials again, and must not deliver its data twice.
            later = asyncio.get_running_loop().call_later
            new.task.add_done_callback(lambda _: later(2 * self.timeout, self._accepted.pop, opening.id))
        session = self._accepted[opening.id]() if opening.id in self._accepted else None
        if session is None:
            _say_end(line)
        else:
            session.accept(line, opening.attempt)
        return session

    def note_break(self, session: Session, why: str) -> None:
        """Note that a session has lost its line."""
        self._broken.add(session)
        if self._began is None:
            self._began = time.monotonic()
            tell(f"a connection to {_name(session.node)} is interrupted ({why}); trying to resume it")

    def note_resume(self, session: Session) -> None:
        """Note that a session has a line."""
        if session in self._broken:
            self._resumed = time.monotonic()
            self.note_end(session)

    def note_end(self, session: Session) -> None:
        """Note that a session no longer waits for a line."""
        if session in self._broken:
            self._broken.remove(session)
            # sessions notice the same silence up to a heartbeat apart
            asyncio.get_running_loop().call_later((HEARTBEAT + 1) * TICK, self._end_outage)

    def _end_outage(self) -> None:
        if self._began is not None and not self._broken:
            if self._resumed is not None:
                tell(f"the connections have resumed after {self._resumed - self._began:.1f} s")
            self._began = self._resumed = None


def _say_end(line: Stream) -> None:
    if not line.is_closed():
        line.writer.write(END_FRAME)
        line.close()
        spawn(line.read())  # TLS cannot end while reading is paused


def _name(node: int | None) -> str:
    return "a joining node" if node is None else f"node {node}"
