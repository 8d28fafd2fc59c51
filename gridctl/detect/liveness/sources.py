"""Detect problems that an agent's sources report: an unresponsive driver, a hung read, lost data.

The rules are in gridctl/rules/sources.tsv. None is decisive: what cannot be read is unknown. A row that
matches `count` times within `window_s` stays active until the source reports recovery or, for a driver,
until a GPU returns a value again, because the recovery message itself may be lost.
"""

import re
from collections import deque
from collections.abc import Iterator, Mapping

from gridagent.common.signals.values import number
from gridctl.detect.hardware.gpu import Cleared
from gridctl.detect.hardware.gpu_log import suppressed
from gridctl.model.health.findings import Finding, Suppressed, raw_lines
from gridctl.rules.tables import SourceRow

_DEVICE = re.compile(r"gpu:[0-9]{1,4}\b")
_TEXT_CHARS_MAX = 200
_PLACES_MAX = 256
_COUNT_MAX = 32


class Sources:
    """Track the health of one node's telemetry sources."""

    def __init__(self, rows: list[SourceRow], node: str) -> None:
        self._rows = rows
        self._node = node
        #: (kind, device, layer) -> times of the matches, newest last
        self._seen: dict[tuple[str, str, str], deque[float]] = {}

    def line(self, t_unix_s: float, source: str, line: str) -> Iterator[Finding | Suppressed | Cleared]:
        """Process a log line that a source wrote about itself."""
        rows = [row for row in self._rows if row.record == "log" and row.from_ == source]
        device = match[0] if (match := _DEVICE.search(line[:_TEXT_CHARS_MAX])) else "node"
        matched = [row for row in rows if line.startswith(row.says)]
        ended = [] if matched else [row for row in rows if row.ends and line.endswith(row.ends)]
        yield from self._apply(t_unix_s, matched, ended, device, source, line)

    def note(self, t_unix_s: float, v: Mapping[str, object]) -> Iterator[Finding | Suppressed | Cleared]:
        """Process a source's note about its own state."""
        source, state = v.get("source"), v.get("state")
        if not isinstance(source, str) or not isinstance(state, str):
            return
        rows = [row for row in self._rows if row.record == "note" and row.from_ in ("*", source)]
        matched = [row for row in rows if row.says == state]
        ended = [row for row in rows if row.ends == state]
        yield from self._apply(t_unix_s, matched, ended, "node", source, str(v.get("text", "")))

    def sample(self, device: str, values: Mapping[str, object]) -> Iterator[Cleared]:
        """Clear driver findings when a GPU returns a value, which shows that the driver responds."""
        if self._seen and any(number(value) is not None for value in values.values()):
            for kind, place, layer in [key for key in self._seen if key[1] in (device, "node")]:
                if layer == "driver":
                    yield from self._end((kind, place, layer))

    def adopt(self, found: Finding) -> None:
        """Take over an earlier controller's finding, so that the source's recovery ends it."""
        if any(row.ends and found.rule == f"source.{row.rule}" for row in self._rows):
            self._seen.setdefault((found.kind, found.device, found.layer), deque(maxlen=_COUNT_MAX))

    def _apply(
        self,
        t_unix_s: float,
        matched_rows: list[SourceRow],
        ended: list[SourceRow],
        device: str,
        source: str,
        text: str,
    ) -> Iterator[Finding | Suppressed | Cleared]:
        keys = {(row.kind, device, _layer(row, source)): row for row in matched_rows}
        for key, row in keys.items():
            if key not in self._seen and len(self._seen) >= _PLACES_MAX:
                continue
            times = self._seen.setdefault(key, deque(maxlen=_COUNT_MAX))
            times.append(t_unix_s)
            reached = [row for row in matched_rows if _count(times, t_unix_s, row.window_s) >= row.count]
            if reached:
                yield self._finding(t_unix_s, reached[-1], device, source, text)
            if not row.ends:
                del self._seen[key]
        for row in ended:
            yield from self._end((row.kind, device, _layer(row, source)))

    def _end(self, key: tuple[str, str, str]) -> Iterator[Cleared]:
        if self._seen.pop(key, None) is not None:
            yield Cleared(*key)

    def _finding(
        self, t_unix_s: float, row: SourceRow, device: str, source: str, text: str
    ) -> Finding | Suppressed:
        found = Finding(
            t_unix_s=t_unix_s,
            node=self._node,
            device=device,
            kind=row.kind,
            severity=row.severity,
            action=row.action,
            when=row.when,
            why=[f"{row.meaning}: {text[:_TEXT_CHARS_MAX]!r}"],
            raw=raw_lines([text]),
            rule=f"source.{row.rule}",
            layer=_layer(row, source),
            fault=row.fault,
        )
        if row.severity == "info":
            return suppressed(found, "no conclusion can be drawn from missing data")
        return found


def _layer(row: SourceRow, source: str) -> str:
    """Return the layer: one for each hung source, but one for the driver, whichever source queries it."""
    return row.layer if row.record == "log" else f"{row.layer}.{source[:40]}"


def _count(times: deque[float], t_unix_s: float, window_s: float) -> int:
    return sum(t_unix_s - at <= window_s for at in times)
