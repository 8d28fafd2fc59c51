"""The outputs of detection: findings, verdicts, decisions, and what was suppressed and why.

Every output has the keys that `gridctl replay` prints: t, type, node, device, kind, severity, action,
preempt_job, when, why, rule.
"""

from collections.abc import Sequence

import msgspec

#: From harmless to worst; the order is total.
SEVERITIES = ("info", "warning", "critical", "fatal")
#: The kernel truncates its own lines at about this length. The full line remains in the log.
RAW_CHARS_MAX = 1024
RAW_LINES_MAX = 8


class WatchedNode(msgspec.Struct, frozen=True, kw_only=True):
    """A node as a recording's header or the controller describes it."""

    name: str
    rack: str = ""
    nvlink_domain: str = ""
    cooling_zone: str = ""
    gpus: int = 0
    driver: str = ""  #: version of the GPU's driver
    spare: bool = False  #: no rank runs on it: a fault there is no reason for a swap
    switches: tuple[str, ...] = ()  #: its leaf switches, if they are known


class _OutputBase(msgspec.Struct, frozen=True, kw_only=True, tag_field="type"):
    t_unix_s: float
    node: str
    device: str  #: "gpu:3", "pci:0000:9b:00.0" while the number is not known, or "node"
    kind: str
    severity: str = "info"
    action: str = "none"
    preempt_job: bool = False
    when: str = "none"
    why: list[str] = []  #: the evidence, one line each
    raw: list[str] = []  #: supporting log lines, its own last; not printed by `gridctl replay`
    rule: str = ""
    job: str = ""  #: set if it concerns one job rather than the node; not printed by `gridctl replay`
    #: The processes concerned, each with its generation, so that a repeat is recognised whenever it is
    #: detected. Not printed either.
    whose: str = ""


class Finding(_OutputBase, frozen=True, kw_only=True, tag="finding"):
    """An observation. A later one with the same node, device and kind updates it."""

    layer: str  #: what observed it: kernel, device or heartbeat
    fault: str  #: node, app, fabric, driver, config, environment, monitor, unknown
    xid: int | None = None
    pci: str = ""


class Verdict(_OutputBase, frozen=True, kw_only=True, tag="verdict"):
    """A change of a node's state. `kind` is healthy, suspect, faulty or `blind` (unmonitored)."""


class Decision(_OutputBase, frozen=True, kw_only=True, tag="decision"):
    """The action to take. `kind` is the first cause."""

    decision: str  #: swap_now, or quarantine for a node on which no rank runs
    rules: list[str] = []  #: every rule that supports it


class Suppressed(_OutputBase, frozen=True, kw_only=True, tag="suppressed"):
    """An observation that is not acted on; `rule` and `why` give the reason."""


Output = Finding | Verdict | Decision | Suppressed


def raw_lines(lines: Sequence[str]) -> list[str]:
    """Return the last lines verbatim, truncating any longer than `RAW_CHARS_MAX` with an ellipsis."""
    return [
        line if len(line) <= RAW_CHARS_MAX else f"{line[: RAW_CHARS_MAX - 1]}…"
        for line in lines[-RAW_LINES_MAX:]
    ]


def worse(first: str, second: str) -> str:
    """Return the higher of two severities."""
    return max(first, second, key=SEVERITIES.index)
