"""The backoff that both launchers use."""

from lightning_gossip.host.restarts import restart_time


def test_the_delay_doubles_up_to_a_minute_until_no_restart_is_left():
    times = [restart_time(100, restarts, 5001) for restarts in (0, 1, 2, 6, 7, 5000, 5001)]
    assert times == [100.5, 101, 102, 132, 160, 160, None]
