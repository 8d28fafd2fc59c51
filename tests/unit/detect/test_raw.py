"""Findings keep their raw log lines, however much of them the reason quotes."""

import msgspec
import pytest

from gridagent.wire import StreamRecord
from gridctl.detect.watchdog import Watch
from gridctl.model.health.findings import (
    RAW_CHARS_MAX,
    RAW_LINES_MAX,
    Finding,
    Suppressed,
    WatchedNode,
    raw_lines,
)
from gridctl.replay.playback import as_line
from gridctl.rules.tables import builtin

DUMP = " ".join(f"{word:08x}" for word in range(60))
LONG = "z" * 5000
XID = "[  812.345678] NVRM: Xid (PCI:0000:2a:00): "
ADVICE = "154, GPU recovery action changed from 0x0 (None) to 0x1 (GPU Reset Required)"
LINK = f"[ 811.000000] nvidia 0000:2a:00.0: PCIe Bus Error: severity=Uncorrected (Fatal), type={DUMP}"


def outputs_for(*lines: str, source: str = "kmsg") -> list[Finding | Suppressed]:
    """Return the watchdog's output for these lines, fed one per second."""
    watch = Watch(builtin(), [WatchedNode(name="n1", gpus=8)])
    records = [("beat", {}), *(("log", {"source": source, "line": line}) for line in lines)]
    outputs = [
        out
        for at, (kind, v) in enumerate(records)
        for out in watch.feed(StreamRecord(node="n1", boot="b", seq=0, t_unix_s=float(at), kind=kind, v=v))
    ]
    return [out for out in outputs if isinstance(out, Finding | Suppressed)]


@pytest.mark.parametrize(
    ("line", "source"),
    [
        (f"{XID}48, pid=1, name=python, Double Bit ECC Error {DUMP}", "kmsg"),
        (f"{XID}31, pid=1, name=\x1b[2J\u202e</pre>, {DUMP}", "kmsg"),
        (LINK, "kmsg"),
        (
            f"[ 9.000000] EDAC MC0: 1 UE memory read error on CPU_SrcID#0_MC#1_Chan#0_DIMM#0 ({DUMP})",
            "kmsg",
        ),
        (f"driver unresponsive: gpu:1 did not answer within 5 s {DUMP}", "nvml"),
    ],
)
def test_a_finding_keeps_its_full_raw_line(line: str, source: str) -> None:
    (found,) = outputs_for(line, source=source)
    assert found.raw == [line]
    assert all(len(reason) < len(line) for reason in found.why), "reasons are kept short"
    assert "raw" not in as_line(found), "the output of `gridctl replay` is unchanged"


def test_an_overlong_line_ends_in_an_ellipsis() -> None:
    (found,) = outputs_for(f"{XID}48, pid=1, name=python, Double Bit ECC Error {LONG}")
    (kept,) = found.raw
    assert len(kept) == RAW_CHARS_MAX
    assert kept.endswith("z…")
    assert raw_lines([kept]) == [kept], "truncated only once"
    assert len(raw_lines([LONG] * 100)) == RAW_LINES_MAX


def test_follow_up_messages_add_their_raw_lines() -> None:
    first, advice = f"{XID}48, pid=1, name=python, Double Bit ECC Error {DUMP}", f"{XID}{ADVICE}"
    assert [found.raw for found in outputs_for(first, advice)] == [[first], [first, advice]]
    lost = f"{XID}79, pid=1, name=python, GPU has fallen off the bus."
    after = outputs_for(LINK, lost)[-1]
    assert after.rule.endswith("+pcie")
    assert after.raw == [LINK.partition("] ")[2], lost]


def test_a_suppressed_event_keeps_its_raw_lines() -> None:
    cause, echo = f"{XID}48, pid=1, name=python, Double Bit ECC Error", f"{XID}63, pid=1, row {DUMP}"
    held = [found for found in outputs_for(cause, echo) if isinstance(found, Suppressed)]
    assert [found.raw for found in held] == [[echo]]
    assert msgspec.to_builtins(held[0])["raw"] == [echo], "as the journal gets it"
