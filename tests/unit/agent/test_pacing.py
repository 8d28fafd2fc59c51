"""The limit on background traffic, the signs that lower it, and the deadline that overrides it."""

import math
import random
import struct
from types import SimpleNamespace
from typing import Any

import pytest

from gridagent.common.lanes import pacing
from gridagent.common.lanes.congestion import ConnectionSigns, CounterSigns, Queues, steps_have_slowed
from gridagent.common.lanes.pacing import BackgroundFlow, Pacer
from gridagent.common.lanes.rate import FLOOR_BYTES_PER_S, RateLimit, budget_s
from gridagent.wire import Schedule


class Clock:
    now_s = 100.0

    def monotonic(self) -> float:
        return self.now_s

    def sleep(self, time_s: float) -> None:
        self.now_s += time_s + 1e-9


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    monkeypatch.setattr(pacing, "time", made := Clock())
    return made


def copy_s(clock: Clock, pacer: Pacer, size_bytes: int, budget: float, sign: str) -> float:
    """Return the time of a copy over a link of 1 GB/s."""
    flow, began_s = BackgroundFlow(pacer, budget), clock.now_s
    flow.total_bytes = size_bytes
    for _ in range(200):
        flow.wait(size_bytes // 200, sign)
        clock.sleep(size_bytes / 200 / 1e9)
    flow.close()
    return clock.now_s - began_s


def test_endless_congestion_stretches_a_copy_to_its_budget_and_no_further(clock: Clock) -> None:
    chance, pacer = random.Random(1), Pacer()
    for _ in range(60):
        size_bytes, budget = int(10 ** chance.uniform(5, 11)), chance.uniform(0, 60)
        assert copy_s(clock, pacer, size_bytes, budget, "CNPs") <= max(budget, size_bytes / 1e9) + 1e-3
    assert copy_s(clock, pacer, 10**9, 20, "CNPs") == pytest.approx(20, rel=0.02)
    assert pacer.status().copies == 0


def test_nothing_is_held_without_congestion_if_pacing_is_off_or_on_a_cordoned_node(clock: Clock) -> None:
    cordoned, told_long_ago = Pacer(), Pacer()
    cordoned.set_node_state("", cordoned=True)
    told_long_ago.set_node_state("CNPs", cordoned=False)
    clock.sleep(10)
    for pacer, sign in ((told_long_ago, ""), (Pacer(enabled=False), "CNPs"), (cordoned, "CNPs")):
        assert copy_s(clock, pacer, 10**9, 20, sign) == pytest.approx(1)


def test_a_copy_that_outlasts_its_budget_is_promoted(clock: Clock) -> None:
    copy_s(clock, pacer := Pacer(), 10**10, 2, "")
    assert str(pacer.status()) == "promoted: overdue (1)"


def test_the_limit_falls_to_its_floor_and_is_lifted_again() -> None:
    limit, now_s = RateLimit(), 0.0
    for sign, until_s, expected in (("CNPs", 3, FLOOR_BYTES_PER_S), ("", 12, math.inf)):
        while (now_s := max(now_s + 1e-3, limit.free_at_s)) < until_s:
            limit.sent(30_000, sign, now_s)
        assert limit.bytes_per_s == expected


@pytest.mark.parametrize(("sign", "least_bytes_per_s"), [("CNPs", 20e6), ("round trips", 14e6)])
def test_a_pause_of_the_sender_does_not_collapse_the_limit(sign: str, least_bytes_per_s: float) -> None:
    limit = RateLimit()
    for tick in range(500):
        limit.sent(30_000, "", tick / 1000)
    limit.sent(30_000, sign, 3.0)
    assert least_bytes_per_s < limit.bytes_per_s < 30e6


def test_the_budget_is_half_the_time_to_the_next_copy() -> None:
    assert budget_s(Schedule(10), "memory", 2, math.inf) == 10
    assert budget_s(Schedule(10), "memory", 50, 20) == 10
    assert budget_s(Schedule(1, 20, object_each=3), "object", 2, math.inf) == 30
    assert budget_s(Schedule(1, 3600), "memory", 2, math.inf) == 120
    for unknown in (0, math.nan):
        assert budget_s(Schedule(10), "memory", unknown, math.inf) == 0


def test_a_connection_shows_new_marks_and_a_standing_queue_that_it_began_in() -> None:
    info, queues = bytearray(200), Queues()
    sock: Any = SimpleNamespace(getpeername=lambda: ("peer", 1), getsockopt=lambda *_: info)
    queues.add("peer", 100, 100, 0, 0.0)
    signs = ConnectionSigns(sock, queues)
    for now_s, *values, sign in (
        (1.0, 10, 9000, 8000, 0, ""),
        (1.1, 10, 9000, 8000, 0, "round trips"),
        (1.3, 0, 8500, 150, 0, ""),
        (1.4, 10, 200, 150, 3, "ECN marks"),
        (1.5, 10, 9000, 150, 3, ""),
        (1.6, 10, 3000, 150, 3, ""),
    ):
        for offset, value in zip((24, 68, 148, 196), values, strict=True):  # as in linux/tcp.h
            struct.pack_into("I", info, offset, value)
        assert signs.read(now_s) + queues.read("peer", now_s) == sign
    del info[104:]  # an old kernel
    assert signs.read(2.0) == ""


@pytest.mark.parametrize("seed", range(8))
def test_a_copy_fills_an_idle_link_yields_it_and_soon_fills_it_again(clock: Clock, seed: int) -> None:
    chance, pacer = random.Random(seed), Pacer()
    link_bytes_per_s, buffer_s = 10 ** chance.uniform(7.3, 8.7), chance.uniform(0.008, 0.03)
    empty_at_s = clock.now_s

    def share(time_s: float, others_queue_s: float = 0.0) -> float:
        nonlocal empty_at_s
        until_s, busy_s = clock.now_s + time_s, 0.0
        while clock.now_s < until_s:
            size_bytes = pacer.slice_bytes("peer")
            while wait_s := pacer.admit(size_bytes, "", math.inf, "peer"):
                clock.sleep(wait_s)
            queue_s = max(0.0, empty_at_s - clock.now_s)
            pacer.queues.add("peer", int(100 + (queue_s + others_queue_s) * 1e6), 100, 10, clock.now_s)
            busy_s += size_bytes / link_bytes_per_s
            empty_at_s = clock.now_s + queue_s + size_bytes / link_bytes_per_s
            clock.sleep(max(0.0, empty_at_s - clock.now_s - buffer_s))
        return busy_s / time_s

    assert share(3) > 0.9
    share(1, 0.02)
    assert share(1, 0.02) < 0.1
    assert not any(pacer.admit(1 << 20, "", math.inf, "another peer") for _ in range(3))
    share(1)
    assert share(2) > 0.9


def test_counters_count_by_their_rate_until_they_are_stale() -> None:
    signs = CounterSigns()
    readings = [(0, 1e9, ""), (10, 1e9 + 50, ""), (20, 2e9, "CNPs"), (25, None, "CNPs"), (30, 0, "")]
    for now_s, count, sign in (*readings, (40, 1e6, "CNPs"), (80, None, "")):
        assert signs.read({} if count is None else {"nic:a/1": {"cnp_total": count}}, now_s) == sign


def test_one_slow_step_is_no_sign() -> None:
    assert steps_have_slowed([1] * 20 + [1.3] * 3)
    assert not any(map(steps_have_slowed, ([], [1, 2, 2, 2], [1] * 20 + [9], [1] * 20 + [1.1] * 3)))
