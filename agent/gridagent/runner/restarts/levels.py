"""A runner's view of its rank's level of protection."""

from collections.abc import Iterable, Mapping, MutableMapping

import msgspec
from msgspec.structs import replace

from gridagent.inject.constants import LEVEL_WHY, LOWERED
from gridagent.wire.levels import LEVEL, LEVELS, RESTART, LevelReport, LevelStatus, Lowering
from gridagent.wire.protection import BEGAN_AGAIN


def level_from(environ: Mapping[str, str]) -> LevelStatus | None:
    """Return the status with which a runner begins; None if its launcher has given it no level."""
    if environ.get(LEVEL) not in LEVELS:
        return None
    lowering = msgspec.json.decode(environ.get(LOWERED) or "null", type=Lowering | None)
    return LevelStatus(allowed=environ[LEVEL], why=environ.get(LEVEL_WHY, ""), lowering=lowering)


def lowered(status: LevelStatus, lowering: Lowering, environ: MutableMapping[str, str]) -> LevelStatus:
    """Return the status after a step down, and give that to the processes that start from now on."""
    environ[LEVEL] = lowering.level
    environ[LEVEL_WHY] = lowering.text
    environ[LOWERED] = msgspec.json.encode(lowering).decode()
    return replace(status, allowed=lowering.level, why=lowering.text, lowering=lowering)


def with_report(status: LevelStatus, reports: Iterable[LevelReport]) -> LevelStatus:
    """Return the status with the report of the process that trains. Below a wrapper, others report too."""

    def progress(report: LevelReport) -> tuple[bool, bool]:
        return bool(report.framework), bool(report.level)

    reports = list(reports)
    report = max(reports, key=progress, default=LevelReport())
    report = replace(report, has_begun_again=any(one.has_begun_again for one in reports))
    report = replace(report, has_trained=any(one.has_trained for one in reports))
    doubts = [doubt for one in reports for doubt in one.doubts]
    if halted := next((one for one in reports if one.needs_person), None):
        report = replace(report, leaving=halted.leaving, needs_person=True)
    elif report.has_begun_again:
        doubts.append(BEGAN_AGAIN)
    report = replace(report, doubts=list(dict.fromkeys(doubts)))
    if status.allowed == RESTART:  # nothing in the process need report that
        report = replace(report, level=RESTART)
    known = report if report.framework else status.report  # a new process has yet to begin its run
    report = replace(report, framework=known.framework, framework_saves=known.framework_saves)
    if refusal := next((one.refusal for one in reports if one.refusal), ""):
        report = replace(report, refusal=refusal, level=RESTART, why=refusal)
    if refusal or (status.lowering and status.lowering.is_refusal):
        report = replace(report, framework="")
    return replace(status, report=report)


def is_confirmed_now(status: LevelStatus, ran_s: float, *, has_finished: bool) -> bool:
    """Return whether the rank has just shown that the failure at the higher level was gridctl's."""
    lowering = status.lowering
    if lowering is None or lowering.is_confirmed:
        return False
    return has_finished or lowering.is_past(status.report, ran_s)
