"""The recent past of a node's devices is bounded, loses no error, and shows gaps as gaps."""

import os
import random
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest

from gridagent.common.signals.recent import KEPT, XIDS_MAX, RecentDevices
from gridagent.node.daemon import with_processes
from gridagent.wire import DeviceReport


def sample(recent: RecentDevices, t_s: float, **values: object) -> None:
    recent.take("sample", {"device": "gpu:0", "pci": "0000:2A:00.0", "v": values}, t_s)


@pytest.mark.parametrize("seed", range(10))
def test_errors_add_up_through_resets_and_odd_values(seed: int) -> None:
    chance, recent, counter, risen = random.Random(seed), RecentDevices(), 7, 0
    sample(recent, 0, ecc_sbe_total=counter)
    for t_s in sorted(chance.uniform(0, 590) for _ in range(100)):
        odd = chance.choice([None, "x", [], 1e300, float("nan"), True])
        sample(recent, t_s, temp_c=odd, ecc_sbe_total=None)
        rise = chance.choice([0, 1, 50, -counter])
        counter, risen = counter + rise, risen + max(0, rise)
        sample(recent, t_s, ecc_sbe_total=counter)
    report = msgspec.json.decode(msgspec.json.encode(recent.report(595)), type=DeviceReport)
    assert sum(filter(None, report.devices["gpu:0"].past["errors"])) == risen


def test_old_readings_become_unknown() -> None:
    recent = RecentDevices()
    sample(recent, 1000, temp_c=50)
    sample(recent, 1200, temp_c=60)
    assert recent.report(1200).devices["gpu:0"].past["temp_c"] == [50] * 19 + [None] * 21 + [60]
    late = recent.report(1e9).devices["gpu:0"]
    assert (late.values, late.past["temp_c"], late.past["errors"]) == ({}, [None] * KEPT, [None] * KEPT)
    sample(recent, 10, temp_c=70)  # the clock was set back
    assert recent.report(10).devices["gpu:0"].past["temp_c"] == [70]


def test_xids_are_counted_and_find_their_gpu_later() -> None:
    recent = RecentDevices()
    for xid in (*range(1, 150), 79):
        recent.take("log", {"line": f"NVRM: Xid (PCI:0000:2a:00): {xid}, text"}, 1)
    sample(recent, 2)
    xids = recent.report(2).xids
    assert (len(xids), xids[0].device, xids[0].xid, xids[0].count) == (XIDS_MAX, "gpu:0", 79, 2)


def test_processes_get_their_name_and_rank_while_their_count_is_current() -> None:
    recent, found = RecentDevices(), {"gpu:0": [(os.getpid(), 5)]}
    sample(recent, 0, processes=1)
    status = SimpleNamespace(
        spares=[], ranks=[SimpleNamespace(pid=os.getpid(), job="a", rank=1, connected=True)]
    )
    (own,), late = (
        with_processes(recent.report(t_s), found, status, Path("/")).devices["gpu:0"].processes
        for t_s in (0, 100)
    )
    assert (own.name, own.role, late) == (Path("/proc/self/comm").read_text().strip(), "a/1", None)
