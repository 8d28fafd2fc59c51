"""A lasting stream of corrected PCIe errors is reported and moves nothing; a burst or a trickle is not."""

from collections.abc import Callable

import pytest

from gridagent.wire import StreamRecord
from gridctl.model.health.findings import WatchedNode
from gridctl.replay.playback import Playback
from gridctl.rules.tables import builtin

LINE = "pcieport 0000:89:01.0: AER: Corrected error received: 0000:8a:00.0"


def reported(errors: Callable[[int], int], source: str, seconds: int = 1800) -> list[tuple[str, str]]:
    """Replay a node with `errors(second)` errors in each 5 s; return all output after its first verdict."""
    playback, total, lines = Playback(builtin(), [WatchedNode(name="n1")], {}), 70_000, []
    for second in range(0, seconds, 5):
        total += errors(second)
        told: list[tuple[str, dict[str, object]]] = [("beat", {})]
        if source == "counter":
            told.append(("sample", {"device": "node", "v": {"aer_cor_total": total}}))
        else:
            told += [("log", {"source": "kmsg", "line": LINE})] * min(errors(second), 10)
        for kind, v in told:
            lines += playback.feed(StreamRecord(0, "b", float(second), "n1", kind, v))
    assert not any(line["preempt_job"] for line in lines)
    return [(line["type"], line["kind"]) for line in lines[1:] if line["type"] != "suppressed"]


FOUND = [("finding", "pcie_corrected"), ("incident", "pcie_corrected"), ("verdict", "suspect")]


@pytest.mark.parametrize("source", ["counter", "log"])
class TestBothSources:
    @pytest.mark.parametrize(("every_s", "count"), [(5, 500), (5, 1), (60, 1), (240, 8)])
    def test_a_stream_is_reported_once(self, source: str, every_s: int, count: int) -> None:
        assert reported(lambda second: count * (second % every_s == 0), source) == FOUND

    def test_a_burst_is_not(self, source: str) -> None:
        assert reported(lambda second: 9000 * (100 < second < 190), source) == []

    def test_a_trickle_is_not(self, source: str) -> None:
        assert reported(lambda second: int(second % 600 == 0), source, 15_000) == []

    def test_the_finding_ends_after_a_quiet_hour(self, source: str) -> None:
        assert reported(lambda second: int(second < 600), source, 4400) == [*FOUND, ("verdict", "healthy")]
