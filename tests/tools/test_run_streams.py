"""The connections of launchers, within one process."""

import asyncio

import pytest

from lightning_gossip.tools.run.streams import dial_within

pytestmark = pytest.mark.linux


async def connection():
    accepted = asyncio.Queue()
    return await dial_within(accepted.put), await accepted.get()


@pytest.mark.parametrize("nbytes", [1, 2**23], ids=["at once", "after a backlog"])
def test_a_connection_that_has_closed_keeps_no_other_from_being_aborted(nbytes):
    async def main():
        (closed, reader), (other, waiter) = await connection(), await connection()
        closed.dependents.add(other)
        closed.writer.write(bytes(nbytes))
        closed.close()
        assert len(await reader.read()) == nbytes
        closed.abort()
        assert await waiter.read() == b""
        reader.close()
        waiter.close()

    asyncio.run(asyncio.wait_for(main(), 30))


def test_an_abort_ends_a_connection_that_still_sends_its_backlog():
    async def main():
        closing, reader = await connection()
        closing.writer.write(bytes(2**23))
        closing.close()
        closing.abort()
        assert len(await reader.read()) < 2**23
        reader.close()

    asyncio.run(asyncio.wait_for(main(), 30))
