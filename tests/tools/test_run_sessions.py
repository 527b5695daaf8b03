"""Sessions through a proxy that breaks their connections, within one process."""

import asyncio
import gc
import random
import weakref
from contextlib import asynccontextmanager, closing
from functools import partial
from types import SimpleNamespace

import pytest
from helpers.waiting import LIMIT

from benchmarks.shared.proxy import FaultyProxy
from lightning_gossip.tools.run import sessions
from lightning_gossip.tools.run.resume_protocol import END_FRAME, HEADER, RESUME, WINDOW
from lightning_gossip.tools.run.sessions import Opening, Sessions
from lightning_gossip.tools.run.streams import dial, dial_within, serve, stream_pair, until

pytestmark = pytest.mark.linux


@asynccontextmanager
async def session(timeout=LIMIT):
    """Yield the connections of two ranks, and what is between them."""
    accepting, connections, both = Sessions(timeout), asyncio.Queue(), SimpleNamespace()

    async def greet(line):
        if opening := await line.hear():
            both.accepted = accepting.accept(line, Opening(*opening), partial(dial_within, connections.put), 1)

    async def connect(opening):
        (line := await dial("127.0.0.1", both.proxy.port)).say(*opening)
        both.opening = opening
        return line

    server = await serve(greet, "127.0.0.1", 0)
    with closing(server), closing(FaultyProxy(server.sockets[0].getsockname()[1])) as both.proxy:
        async with asyncio.timeout(LIMIT):
            near, carried = await stream_pair()
            both.dialing, both.connect = Sessions(timeout).open(carried, 0, connect), connect
            with closing(near), closing(await connections.get()) as far:
                await until(lambda: both.dialing.is_connected, look=0.002)
                yield near, far, both
            await asyncio.gather(both.dialing.task, both.accepted.task)
            assert connections.empty()


@pytest.mark.parametrize("seed", range(6))
def test_resets_lose_no_byte_and_no_close(seed, monkeypatch):
    async def main():
        async with session() as (*ends, both):
            sender, receiver = ends[:: 1 if seed % 2 else -1]
            sender.writer.write(data := rng.randbytes(WINDOW + 2**20 if seed < 2 else 2**20))
            sender.close()
            reading = asyncio.create_task(receiver.read())
            for _ in range(20):
                both.proxy.reset()
                await asyncio.sleep(0.01 * rng.random())
            assert await reading == data
            assert both.dialing.attempt > 0

    rng = random.Random(seed)
    monkeypatch.setattr(sessions, "RETRY", 0.001)
    asyncio.run(main())


def test_silence_ends_a_line_but_a_paused_receiver_only_blocks_the_sender(monkeypatch):
    async def main():
        async with session() as (near, far, both):
            near.writer.write(data := bytes(2 * WINDOW))
            await until(lambda: not both.dialing._state.room)
            assert near.writer.transport.get_write_buffer_size() > WINDOW / 2
            both.proxy.forget()
            await until(lambda: both.dialing.attempt)
            assert await far.readexactly(len(data)) == data
            await until(lambda: not both.dialing._state._kept)

    monkeypatch.setattr(sessions, "TICK", 0.05)
    asyncio.run(main())


def test_both_ends_give_up_after_the_timeout(monkeypatch):
    async def main():
        async with session(timeout=1) as (near, far, both):
            both.proxy.outage = "reset"
            both.proxy.reset()
            assert await near.read() == await far.read() == b""

    monkeypatch.setattr(sessions, "TICK", 0.05)
    asyncio.run(main())


def test_only_the_id_of_an_ended_session_is_kept():
    async def main():
        accepting, opening, reached = Sessions(LIMIT), Opening("name", 0, is_new=True), []

        async def connect():
            near, far = await stream_pair()
            reached.append(far)
            return near

        async def carry(opening):
            caller, line = await stream_pair()
            with closing(caller):
                caller.writer.write(END_FRAME)
                accepted = accepting.accept(line, opening, connect)
                answer = await caller.read()
            if accepted is not None:
                await accepted.task
            return accepted and weakref.ref(accepted), answer

        async with asyncio.timeout(LIMIT):
            ended, _ = await carry(opening)
            await asyncio.sleep(0)  # for the callbacks of its task
            gc.collect()
            assert ended() is None
            # an end that got no answer dials again, and would deliver its data twice to a new session
            assert await carry(opening._replace(attempt=1)) == (None, END_FRAME)
            [far] = reached
            far.close()

    asyncio.run(main())


def test_an_impossible_offset_ends_the_session_with_an_error_and_it_stays_ended(capsys):
    async def main():
        async with session() as (near, far, both):
            first = both.opening
            with closing(await both.connect(first._replace(attempt=9))) as line:
                line.writer.write(HEADER.pack(RESUME, 5, 0))
                assert await far.read() == await near.read() == b""
            with closing(await both.connect(first._replace(attempt=10))) as line:
                assert await line.read() == END_FRAME

    asyncio.run(main())
    assert "the offset to resume from must be from 0 to 0, got 5" in capsys.readouterr().err
