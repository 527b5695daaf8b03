"""The launcher process of a node: it joins the relay, runs its ranks, and passes messages and signals on to them."""

import asyncio
import math
import secrets
import signal
import socket
import ssl
import time
from argparse import Namespace
from collections.abc import Awaitable, Callable
from contextlib import closing, suppress

from lightning_gossip.host import forwarding
from lightning_gossip.tools.run.direct import DirectPaths
from lightning_gossip.tools.run.messages import PATIENCE, RankStatus, State, node_of, tell
from lightning_gossip.tools.run.ranks import GRACE, LocalRanks, Rank
from lightning_gossip.tools.run.sessions import RETRY, Opening, Session, Sessions
from lightning_gossip.tools.run.streams import HANDSHAKE, Stream, is_refusal, spawn, stream_pair, until
from lightning_gossip.tools.run.tunnels import Tunnels, nodes_on_this_host, ports_at

LOST = "the connection to node 0 was lost"

_POLL = 0.1
"""Seconds between two checks of the ranks."""

_LAST_MESSAGE = 0.25
"""Seconds to read what a rank has sent before its exit. Its DataLoader workers may keep the connection open."""

_DUPLICATE = 0.1
"""Seconds within which signals count as one: wrappers such as ``timeout`` signal both the process and its group."""


class Launcher:
    """A node's part in a run, from connecting until the run or the connection ends. ``relay`` explains the messages.

    Args:
        job: the arguments of this node.
        connect: returns a new connection to the relay.
        before: this node's previous launcher, if the node rejoins.
        sessions: on node 0, those of the relay. The connection to a relay in the same process cannot break.

    Attributes:
        cause: why the run has ended for this node; empty while it has not, and after a success.
        signal: the first one that this process has received; else 0.
    """

    def __init__(
        self,
        job: Namespace,
        connect: Callable[[], Awaitable[Stream]],
        before: Launcher | None = None,
        sessions: Sessions | None = None,
    ):
        self._job = job
        self._dial = connect
        self._is_back = before is not None
        self._token: str = before._token if before else secrets.token_hex(8)
        self.cause = ""
        self.signal = 0
        self._state = State()
        self._ranks = LocalRanks(job)
        self._sessions = sessions or Sessions(job.timeout)
        self._is_remote = sessions is None
        self._session: Session | None = None  # carries the control connection
        self._tunnels: Tunnels | None = None
        self._ports: dict[int, list[int]] = {}  # by node
        self._opened = -math.inf  # the last request for ports that all nodes have fulfilled
        self._kills_from = math.inf  # the time from which a further signal kills the ranks
        self._has_failed = False  # whether ranks are to learn the cause now
        self._has_heard_ranks = False

    @property
    def rejoins(self) -> bool:
        """Whether this node should join again, now that this launcher has ended."""
        may_return = self._state.restarts_all or (self.cause == LOST and self._state.tolerates_failures)
        return bool(self.cause) and may_return and not self.signal

    async def run(self) -> Launcher:
        """Take part until the end, and return this launcher."""
        self._task = spawn(self._take_part())
        handlers = dict.fromkeys((signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT), self._on_signal)
        handlers |= dict.fromkeys((signal.SIGUSR1, signal.SIGUSR2), self._on_user_signal)
        for number, handler in handlers.items():
            if signal.getsignal(number) != signal.SIG_IGN:  # as under nohup
                asyncio.get_running_loop().add_signal_handler(number, handler, number)
        with closing(self._ranks), suppress(asyncio.CancelledError):
            await self._task
        return self

    async def _take_part(self) -> None:
        line = await self._reach()
        self._control = await self._open_session(line) if self._is_remote else line
        self._ask_to_join(self._control)
        following = spawn(self._follow())
        has_succeeded = False
        await until(lambda: self._state.sizes or self.cause)  # the relay limits this wait
        if not self.cause:
            await self._run_ranks()
            has_succeeded = not (self._ranks.failure or self._ranks.were_terminated)
        await until(lambda: self._tunnels is None or self._tunnels.is_idle or self.cause, self._job.timeout)
        self._control.say("left")
        await until(lambda: following.done() or self.cause)  # node 0 stays for as long as other nodes train
        if await until(following.done, GRACE):
            following.result()
        self.cause = "" if has_succeeded and self.cause == LOST else self.cause or self._ranks.failure
        if self.cause == LOST and not (self.rejoins or self.signal):
            await self._report_loss()

    # -- the relay ----------------------------------------------------------------------------------------------

    async def _reach(self) -> Stream:
        """Connect to the relay, and retry for up to ``--wait`` seconds.

        After a lost connection, a refusal means either that node 0 has exited or that a tunnel to it is down. The two
        look the same, so refusals are retried too, but only for ``--timeout`` seconds.
        """
        job, has_told = self._job, False
        began = refused_since = time.monotonic()
        while True:
            try:
                return await self._dial()
            except ssl.SSLCertVerificationError:
                raise OSError(f"the run at {job.place} has another secret. Copy the line of node 0") from None
            except OSError as error:
                text = f"cannot reach node 0 at {job.place} ({str(error) or 'no answer'})"
                limits = [(began + job.wait, f"{job.wait:g} s (`--wait`)")]
                if self._is_back and is_refusal(error):
                    limits.append((refused_since + job.timeout, f"{job.timeout:g} s (`--timeout`)"))
                else:
                    refused_since = time.monotonic()
            deadline, limit = min(limits)
            remedy = "Start it, and open or map that TCP port to its `--port`"
            if self._is_back:
                text, remedy = f"{LOST}: {text}", "Either it has exited, or the network or tunnel to it is down"
            if time.monotonic() > deadline:
                raise OSError(f"{text} after {limit}. {remedy}")
            if not has_told:
                tell(f"{text}; trying for {limit}. {remedy}")
                has_told = True
            await asyncio.sleep(1)

    async def _open_session(self, first: Stream) -> Stream:
        """Return a control connection that begins on the line ``first``, and resumes after a break."""

        async def dial(opening: Opening) -> Stream:
            line = await self._dial() if opening.attempt else first
            line.say("join", self._job.version, opening, socket.gethostname())
            match await line.hear(HANDSHAKE):
                case ["accepted"]:
                    return line
                case ["end", cause]:
                    carried.say("end", cause)
            line.abort()
            raise ConnectionError

        self._own_address = first.writer.get_extra_info("sockname")[0]
        control, carried = await stream_pair()
        self._session = self._sessions.open(carried, 0, dial)
        self._session.is_dispensable = lambda: self.cause or (self._tunnels and self._state.tolerates_failures)
        return control

    def _ask_to_join(self, stream: Stream) -> None:
        stream.say("join", self._job.version, self._token, self._job.nproc_per_node, socket.gethostname())

    async def _report_loss(self) -> None:
        """Try once to tell the relay that the connection was lost, which it concludes from a second join.

        After this node's address has changed, the relay sees only silence, and would wait for all of ``--timeout``.
        """
        with suppress(OSError), closing(await self._dial()) as stream:
            self._ask_to_join(stream)
            await stream.hear(PATIENCE)

    async def _follow(self) -> None:
        """Handle the relay's messages, until its last one."""
        last = LOST
        try:
            while message := await self._control.hear(self._state.silence if self._tunnels else self._job.timeout):
                match message:
                    case ["state", *fields] if len(fields) == len(State._fields):
                        await self._adopt(State(*fields))
                    case ["opened", request]:
                        self._opened = max(self._opened, request)
                    case ["dial", ticket] if self._tunnels is not None:
                        spawn(self._tunnels.offer_once(ticket))
                    case ["end", last]:
                        break
                    case _:
                        last = "node 0 runs another revision of lightning-gossip. Install the same on all nodes"
                        break
        finally:
            self._end(last)
            self._control.abort()
            if self._session is not None:
                self._session.end()
            if self._tunnels is not None:
                self._tunnels.disconnect(range(len(self._state.sizes)))
                await self._tunnels.mirror({})

    async def _adopt(self, state: State) -> None:
        if self._tunnels is None:
            self._control.say("seen", state.sent)  # at once, because it measures the round trip
            loop = asyncio.get_running_loop()
            name = forwarding.launcher_at(state.address)
            server = await loop.create_unix_server(lambda: Stream(self._answer).protocol, name)
            spawn(server.serve_forever())  # so that it closes with the event loop
            self._tunnels = Tunnels(state, self._sessions, lambda kind: self._connect(kind, state.node), self._publish)
            if self._session is not None:
                self._session.on_resume = self._tunnels.renew_spares
            if self._job.direct and state.node:  # connections to node 0 end at the relay anyway
                self._tunnels.direct = DirectPaths(self._job, self._control, self._own_address, self._tunnels.answer)
        if self._tunnels.direct is not None:
            self._tunnels.direct.update(dict(state.listeners))
        self._tunnels.disconnect(dict(state.departures))
        self._ports.update(state.ports)
        await self._tunnels.mirror(self._ports)
        self._control.say("seen", state.sent)
        if state.node != self._state.node:
            tell(f"joined as node {state.node}")
        if state.notice and state.notice != self._state.notice:
            tell(state.notice)
        self._state = state
        self._end(state.cause, state.patience)

    async def _connect(self, kind: str, node: int) -> Stream:
        """Return a further connection that the relay has accepted."""
        while not self._control.is_closed():
            if self._session is None or self._session.is_connected:  # in an outage, only that one keeps dialing
                with suppress(OSError):
                    stream = await self._dial()
                    self._control.dependents.add(stream)
                    stream.say(kind, node, self._token)
                    if await stream.hear(HANDSHAKE):
                        return stream
                    stream.abort()
            await asyncio.sleep(RETRY)
        raise asyncio.CancelledError

    async def _publish(self, lost_after: float = 0) -> None:
        """Send this node's ports to all nodes, and wait until they have opened them."""
        request = time.monotonic()
        self._control.say("ports", ports_at(self._state.address), lost_after, request)
        await until(lambda: self._opened >= request or self._control.is_closed(), look=0.002)

    # -- the ranks ----------------------------------------------------------------------------------------------

    async def _run_ranks(self) -> None:
        """Start the ranks, and report on them until the last one has exited."""
        ranks = self._ranks
        reported: list[RankStatus] = []
        ranks.start(self._state)
        while not ranks.is_done:
            await asyncio.sleep(_POLL)
            for rank in ranks.poll():
                await self._report_failure(rank)
            if (statuses := [rank.status for rank in ranks.by_number.values()]) != reported:
                reported = statuses
                self._control.say("ranks", reported)
            ranks.restart_due(self._state, is_ending=bool(self.cause))
            ranks.kill_overdue()
        if sum(self._state.sizes) > 1 and not (self._has_heard_ranks or self.cause or ranks.failure):
            tell("warning: the script has exited without connecting to the other ranks, so they have exchanged nothing")

    async def _report_failure(self, rank: Rank) -> None:
        """Tell the relay of a rank's exit, after its last message, which distinguishes an exception from a kill."""
        await until(lambda: not rank.watches, _LAST_MESSAGE, look=0.002)
        cause = f"{rank.failure} on node {self._state.node}"
        if rank.stopped_by and not self._state.tolerates_failures:  # any rank may be the first to exit
            cause = rank.stopped_by
        self._control.say("failed", cause, rank.status.is_training)

    async def _answer(self, stream: Stream) -> None:
        """Serve a request of :mod:`~lightning_gossip.host.forwarding`."""
        with closing(stream):
            message = await stream.hear()  # the connection that ties a rank to its launcher sends nothing
            self._has_heard_ranks |= bool(message)
            match message:
                case ["ports", _, lost_after]:
                    await self._publish(lost_after)
                case ["arrived", number, stage, min_ranks, restarts] if rank := self._ranks.by_number.get(number):
                    rank.arrive(stage, min_ranks, max(restarts, self._state.max_restarts))
                    await until(lambda: self._state.stage >= stage or self._has_failed)
                    rank.is_connected |= not self._has_failed
                    stream.say(self.cause if self._has_failed else "", self._state.absent)
                case ["relayed", _]:
                    stream.say(*await self._relayed_nodes())
                case ["training", number] if rank := self._ranks.by_number.get(number):
                    await self._watch_training(rank, stream)

    async def _relayed_nodes(self) -> list[int]:
        direct = await self._tunnels.direct.reached() if self._tunnels and self._tunnels.direct else []
        others = set(range(1, len(self._state.sizes))) - {self._state.node, *direct}
        return sorted(others - nodes_on_this_host(self._state.network, others)) if self._state.node else []

    async def _watch_training(self, rank: Rank, stream: Stream) -> None:
        """Count a rank as training until it says otherwise, and tell it if the run fails meanwhile."""
        rank.trainings += 1
        rank.watches += 1
        rank.is_connected = True
        leaving = spawn(stream.hear())
        while not (leaving.done() or self._has_failed):
            await asyncio.wait([leaving], timeout=_POLL)
        if not leaving.done():
            stream.say(self.cause)
        match await leaving:
            case ["done", origin, event]:
                rank.trainings -= 1
                node = node_of(origin, self._state.sizes)
                rank.stopped_by = "" if node is None else f"rank {origin} {event} on node {node}"
        rank.watches -= 1

    # -- endings ------------------------------------------------------------------------------------------------

    def _on_signal(self, number: signal.Signals) -> None:
        """Pass the first signal on to the ranks, which need their connections to exit; a second one kills them."""
        node = self._state.node
        now = time.monotonic()
        # a closing terminal sends SIGHUP twice, and systemd sends it right after SIGTERM
        if not self._state.network or (now >= self._kills_from and number != signal.SIGHUP):
            self._task.cancel()
        elif not self.signal:
            is_training = any(rank.trainings for rank in self._ranks.running)
            cause = f"node {node} was ended by {number.name}"
            if is_training:
                self._control.say("saving")
            if node == 0 or (number == signal.SIGINT and is_training):
                self._control.say("interrupted", cause)
            else:
                self._control.say("failed", cause, is_training)
            asyncio.get_running_loop().call_later(_DUPLICATE, self._terminate_ranks, number)
        if number != signal.SIGHUP:
            self._kills_from = min(self._kills_from, now + _DUPLICATE)
        self.signal = self.signal or number
        self.cause = self.cause or f"ended by {number.name}"

    def _terminate_ranks(self, number: signal.Signals) -> None:
        if number == signal.SIGHUP:
            # Scripts do not handle SIGHUP. SIGINT stops the whole run, which can survive the loss of any node but 0.
            number = signal.SIGTERM if self._state.node else signal.SIGINT
        for rank in self._ranks.running:
            rank.terminate(number)
        asyncio.get_running_loop().call_later(PATIENCE, self._tell_of_wait, "Another Ctrl-C or SIGTERM kills them")

    def _on_user_signal(self, number: signal.Signals) -> None:
        """Pass on a signal whose meaning the script defines, such as a scheduler's notice of preemption."""
        for rank in self._ranks.running:
            rank.send(number, to_children=False)

    def _end(self, cause: str, patience: float = PATIENCE) -> None:
        """Shut down the ranks, unless they exit by themselves soon. The first cause counts."""
        if cause and not self.cause:
            self.cause = cause
            asyncio.get_running_loop().call_later(patience, self._shut_down)

    def _shut_down(self) -> None:
        self._has_failed = True
        self._ranks.shut_down()
        self._tell_of_wait("Ctrl-C interrupts them")

    def _tell_of_wait(self, remedy: str) -> None:
        if any(rank.is_connected for rank in self._ranks.running):
            tell(f"{self.cause}. Waiting for this node's ranks, which may be saving. {remedy}")
