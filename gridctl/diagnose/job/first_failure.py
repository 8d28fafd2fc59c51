"""Find the first failure of a job, and withdraw the diagnoses that only follow from it.

When a rank dies, its peers time out, lose their connections or get completions with status 12, exactly as if
its host had failed. So a rank's own failure excuses these reports, unless a hardware error came before it, it
came after them, or the job had survived it. Times decide where there are any, else the order of the lines.
Hardware errors are never withdrawn.
"""

import re
from collections.abc import Callable, Iterator, Sequence
from itertools import chain, islice
from math import inf

from msgspec.structs import replace

from gridctl.diagnose.host.unknown import is_log_line
from gridctl.diagnose.input.fields import log_lines
from gridctl.diagnose.input.text import Sifted, all_lines, sought, sought_form, understood
from gridctl.diagnose.job.cuda_log import cuda_errors
from gridctl.diagnose.job.culprit import Witnesses, dead_actor
from gridctl.diagnose.job.endings import Sign, signs_of_ending
from gridctl.diagnose.job.nccl import PEER_WORDS
from gridctl.diagnose.job.places import place_of
from gridctl.diagnose.job.timeline import Episode, Failure, episodes, time_s
from gridctl.diagnose.job.torch_log import WATCHDOG_WORDS
from gridctl.diagnose.job.unknown import OTHER_EXCEPTION, RELAYED, origin_of_exception
from gridctl.model.health.diagnosis import FIRST_FAILURE, Diagnosis, FirstFailure, InputText
from gridctl.rules.cluster import limits
from gridctl.rules.diagnosis import diagnosis_for_rule, with_remarks

#: Signs that have no rule here: other layers report them, or nothing knows them.
_EXCEPTION, _VICTIM, _BROKEN, _OOM_KILL = "exception", "victim", "broken", "oom-kill"
#: Errors that may be anybody's fault. What follows them is not the first failure.
_OF_DEVICE, _OF_PEER = "device", "peer"
_HARDWARE = {_BROKEN, "cuda.memory", "cuda.nvlink", "cuda.fabric", "job.gpu-lost"}
_VICTIMS = {_VICTIM, "job.timeout", "job.connection-lost", "job.rendezvous", "job.no-route"}
#: Failures that no peer can cause, so they count wherever they stand in a log.
_INDEPENDENT = {_OOM_KILL, "job.gpu-memory", "job.host-memory", "job.shared-memory", "job.disk-full"}
_INDEPENDENT |= {"job.no-number", "job.setup", "job.device-number", "cuda.versions"}
STOPS = {"job.time-limit", "job.preempted", "job.cancelled"}
#: Endings that any failure may bring about, so they are reported only if nothing came before them.
_LAST_WORDS = STOPS | {"job.killed", "job.crashed", "job.bus-error", "job.signalled", "job.exited"}
#: An error that ends a kernel which has given up waiting, and also a broken one.
_ABORTED = "cuda.launch"
_REPORTS = {"job.exited", "job.signalled", "job.nccl-failed", _OF_PEER}
_NOT_OWN = _HARDWARE | {
    _OF_PEER,
    "job.nccl-failed",
    "job.node-dead",
    "job.task-silent",
    "job.gpu-silent",
    "job.gpu-hang",
    "job.nvlink-setup",
}
#: The diagnoses that the death of a rank brings about.
_FOLLOWING = (
    *("nccl.peer", "nccl.reporter", "nccl.flushed", "nccl.completion", "nccl.ras-dead", "nccl.ras-mismatch"),
    *("torch.rank", "torch.timeout", "torch.watchdog", "recorder.rank", "recorder.many"),
    "recorder.contradictory",
)
#: Rule -> the beginnings of the rules that say the same more exactly.
_VAGUER = {
    "job.timeout": ("torch.",),
    "job.connection-lost": ("nccl.peer", "nccl.reporter", "nccl.port", "nccl.nic", "torch.", "slurm.node-"),
    "job.exited": ("job.container-",),
    "job.rendezvous": ("job.name-", "slurm.node-", "nccl.peer-interface"),
    "job.no-route": ("nccl.peer-interface",),
    "job.nvlink-setup": ("job.imex-channel",),
    "job.host-memory": ("slurm.job-memory",),
    "job.killed": ("job.host-memory", "slurm.job-memory", "oom.", "slurm.node-", *STOPS),
    "job.nccl-failed": (
        "nccl.",
        "cuda.",
        "torch.",
        "slurm.node-",
        "job.fabric-setup",
        "job.nvlink-setup",
        "job.imex-",
        "job.gpu-",
        "job.limits",
        *_INDEPENDENT,
        *_VICTIMS,
    ),
    "job.bus-error": ("job.shared-memory",),
    "job.signalled": ("slurm.node-", *STOPS),
}
_EXCEPTION_FORM = sought_form(r"(?:Error|Exption)(?::|\n)|Assrtion ")
_OTHER_EXCEPTION_FORM = sought_form(r"\n(?:[\w.]*\.[A-Z]\w*|Stop\w*Itrtion)(?::| *\n)")
_EXCEPTION_WORDS = ("Error", "Exception", "Assertion ")
_BROKEN_WORDS = sought("port error", "catastrophic error", "Node failure on", "DUE TO NODE FAILURE")
_OOM_WORDS = sought("oom_kill event", "oom-kill event", "of memory: Kill")
_TRAINER_KILLED = re.compile(r"oom.kill event|Kill\w* process [0-9]+ \((?:python|pt_|torch|ray|deepspeed)")
_REPORT = re.compile(r"NCCL WARN|NET/|libfabric:|ProcessGroup|[Ss]ocket")
#: The failures that say little about their cause, the vaguest last.
_VAGUE = (
    *(_EXCEPTION, _OF_DEVICE, "job.bus-error", "job.killed", "job.cancelled", "job.signalled"),
    *(_OF_PEER, "job.nccl-failed", "job.exited"),
)
_TIMEOUT = re.compile(r"Timeout\(ms\)=([0-9]{1,12})")
_CLOSED_BY = re.compile(r"Connection closed by (?:remote )?peer (?P<peer>[\w.-]{1,100})")
_CAUSES_MAX = 256
_OF_JOB = ("job.", "cuda.", "nccl.", "torch.", "slurm.node-", "slurm.job-")


def first_failure(inputs: Sequence[InputText], found: Sequence[Diagnosis]) -> list[Diagnosis]:
    """Return the diagnoses without those that the job's first failure explains; one of them describes it."""
    witnesses = Witnesses({*_VICTIMS, _OF_PEER, "job.signalled"})
    if not any(sign.rule not in _VICTIMS for input_text in inputs for sign in _own_signs(input_text)):
        first = _first_victim(inputs, witnesses) if any(map(_follows, found)) else None
        return _named(_most_exact(found), first, witnesses, inputs)
    logs = [episodes(one, witnesses.noting(chain(_own_signs(one), _victims(one)))) for one in inputs]
    broken = any(
        one.fault in ("node", "fabric") and one.severity in ("critical", "fatal") and not _from_job(one)
        for one in found
    )
    causes = _Causes(logs, broken=broken)
    return _named(_without_consequences(found, causes), causes.first(), witnesses, inputs)


def _first_victim(inputs: Sequence[InputText], witnesses: Witnesses) -> Sign | None:
    signs = [
        sign
        for input_text in inputs
        for some in (_own_signs(input_text), _victims(input_text))
        for sign in witnesses.noting(islice(some, _CAUSES_MAX))
    ]
    return min(
        signs,
        key=lambda sign: (time_s(sign.line.origin.stamp or sign.line) or inf, sign.line.number),
        default=None,
    )


def _named(
    found: list[Diagnosis], sign: Sign | None, witnesses: Witnesses, inputs: Sequence[InputText]
) -> list[Diagnosis]:
    """Return the diagnoses with the first failure in the one that it belongs to, or in one of its own."""
    if sign is None:
        return found
    first = witnesses.describe(sign, inputs)
    at = _bearer(found, sign, first)
    if at is not None:
        if found[at].action == "isolate_suspect_rank":  # the suspect times out too
            suspects = {f"rank {event.get('rank')}" for event in found[at].events}
            first = replace(first, followed=[name for name in first.followed if name not in suspects])
        return [*found[:at], replace(found[at], first_failure=first), *found[at + 1 :]]
    if sign.rule not in (_EXCEPTION, _OF_DEVICE, _OF_PEER) or _is_of_daemon(sign, inputs):
        return found
    understood(sign.line)
    events = [{"host": first.host, "rank": first.rank, "file": first.file, "lines": str(sign.line.number)}]
    rule, evidence = "job.exception", [sign.line.strip()]
    if RELAYED.search(sign.line):
        actor = dead_actor(sign.line, inputs)
        rule, events[0]["host"] = "job.relayed", actor.get("ip")
        if actor:
            evidence.append("the actor that died: " + ", ".join(map(" ".join, actor.items())))
    unknown = diagnosis_for_rule(rule, evidence, events=events, raw_lines=1)
    return [*found, replace(unknown, first_failure=first)]


def _is_of_daemon(sign: Sign, inputs: Sequence[InputText]) -> bool:
    """Return whether an exception without a rank stands in a system log, where any program may raise one."""
    own = (one for one in inputs if isinstance(one, Sifted) and one.source is sign.line.source)
    return sign.place.rank is None and any(
        2 * sum(map(is_log_line, one.examples)) >= len(one.examples) for one in own
    )


def _bearer(found: Sequence[Diagnosis], sign: Sign, first: FirstFailure) -> int | None:
    """Return the index of the diagnosis that is about a failure."""
    tests: list[Callable[[Diagnosis], bool]] = [
        lambda one: one.why.rule == sign.rule,
        lambda one: any(
            line.startswith(FIRST_FAILURE) or first.error[:100] in line for line in one.why.evidence
        ),
    ]
    if sign.rule not in (_EXCEPTION, _OF_DEVICE):  # another rule says the same more exactly
        tests += [lambda one: one.why.rule.startswith((*_OF_JOB, *_VAGUER.get(sign.rule, ())))]
    return next((at for test in tests for at, one in enumerate(found) if test(one)), None)


def _without_consequences(found: Sequence[Diagnosis], causes: "_Causes") -> list[Diagnosis]:
    following = [one for one in found if _follows(one)]
    kept = [one for one in found if one.why.rule not in _LAST_WORDS or causes.leads(one.why.rule)]
    if not causes.leads(_ABORTED):
        kept = [one for one in kept if one.why.rule != _ABORTED]
    if not kept and not any(map(causes.leads, (_EXCEPTION, _OF_DEVICE, _OF_PEER))):
        kept = list(found)
    kept = _most_exact(kept)
    cause, certain = causes.of_victims() if following else (None, False)
    if cause is None:
        return kept
    if certain:
        return _explained([one for one in kept if not _follows(one)], following, cause)
    return [
        _doubted(one, cause) if one.action.startswith("isolate") and _follows(one) else one for one in kept
    ]


def _follows(diagnosis: Diagnosis) -> bool:
    return diagnosis.why.rule in _VICTIMS or diagnosis.why.rule.startswith(_FOLLOWING)


def _from_job(diagnosis: Diagnosis) -> bool:
    return diagnosis.why.rule.startswith(("nccl.", "cuda.", "slurm.node-"))


def _most_exact(found: Sequence[Diagnosis]) -> list[Diagnosis]:
    rules = {one.why.rule for one in found}
    vague = {rule for rule, exact in _VAGUER.items() if any(other.startswith(exact) for other in rules)}
    if any(one.why.rule == "job.no-number" and "isnan(" in one.why.evidence[0] for one in found):
        vague.add("cuda.program")  # torch's NaN check is a device-side assertion
    if sum(one.why.rule == "job.no-route" for one in found) > 1:  # NCCL's reader and the table both know it
        found = [one for one in found if one.why.rule != "job.no-route" or one.raw_lines]
    return [one for one in found if one.why.rule not in vague]


def _own_signs(input_text: InputText) -> Iterator[Sign]:
    """Yield the signs of an input, except the many reports of NCCL and the watchdog."""
    taken: set[tuple[int, str]] = set()
    cuda = (Sign(rule, line, place_of(line)) for rule, line in cuda_errors(input_text))
    for sign in chain(signs_of_ending(input_text), cuda):
        if sign.rule.startswith("slurm."):  # about the cluster, not a failure of this job
            continue
        taken.add((sign.line.number, "" if sign.line.number else sign.line))
        yield sign
    for line in log_lines(input_text, *_BROKEN_WORDS):
        if "NET/IB" in line or "ode failure on" in line or "NODE FAILURE" in line:
            yield Sign(_BROKEN, line, place_of(line))
    for line in log_lines(input_text, *_OOM_WORDS):
        if _TRAINER_KILLED.search(line):
            yield Sign(_OOM_KILL, line, place_of(line))
    others = filter(OTHER_EXCEPTION.match, all_lines(input_text, _OTHER_EXCEPTION_FORM))
    for line in chain(log_lines(input_text, *_EXCEPTION_WORDS, form=_EXCEPTION_FORM), others):
        if (line.number, "" if line.number else line) not in taken and (origin := origin_of_exception(line)):
            yield Sign(_EXCEPTION if origin == "program" else origin, line, place_of(line))


def _victims(input_text: InputText) -> Iterator[Sign]:
    for line in log_lines(input_text, *PEER_WORDS, *WATCHDOG_WORDS):
        if _REPORT.search(line) and "retrying" not in line:
            yield Sign(_VICTIM, line, place_of(line))


class _Causes:
    """The failures that nothing before them explains. `broken`: another input shows a hardware fault."""

    def __init__(self, logs: list[list[Episode]], *, broken: bool) -> None:
        self._skew_s = limits().job["clock_skew_s"]
        self._episodes = [(log, episode) for log, some in enumerate(logs) for episode in some]
        self._broken = broken
        self._first = [
            (log, episode, failure) for log, episode in self._episodes for failure in self._leading(episode)
        ]
        self._first.sort(key=lambda item: _rank(item[2]))

    def _leading(self, episode: Episode) -> Iterator[Failure]:
        """Yield the failures of an episode that are no consequence of an earlier one in it."""
        roots = {one.sign.place.rank for one in episode.failures if one.sign.root} - {None}
        earlier: list[Failure] = []
        for one in episode.failures:
            sign = one.sign
            if sign.rule not in _VICTIMS:
                first_of_rank = sign.place.rank is None or all(
                    other.sign.place.rank != sign.place.rank for other in earlier
                )
                named = sign.rule != "job.exited" and (sign.root or sign.place.rank in roots)
                sign.root = named and first_of_rank
                if sign.root or sign.rule in _INDEPENDENT | _HARDWARE or self._precedes(one, earlier):
                    yield one
            if sign.rule != "job.signalled":  # who sent it may be logged a moment later
                earlier.append(one)

    def _precedes(self, one: Failure, earlier: Sequence[Failure]) -> bool:
        """Return whether the times show that the lines above a failure are later than it, or long past."""
        return all(one.before(other, self._skew_s) or _long_before(other, one) for other in earlier)

    def first(self) -> Sign | None:
        """Return the failure that came first, of those that the job did not survive."""
        leading = [
            one
            for log, episode, one in self._first[:_CAUSES_MAX]
            if not episode.survived and not self._caused_elsewhere(log, one)
        ]
        last = [episode.failures for _, episode in self._episodes if not episode.survived]
        # A launcher's report comes after the error itself, and says less; its summary says most.
        telling = [one for one in leading if one.sign.root or one.sign.rule not in _REPORTS]
        if not telling and all(one.sign.rule == "job.exited" for one in leading) and leading:
            telling = [one for failures in last for one in failures if one.sign.stamp]
        best: Failure | None = None
        for one in telling or leading or [failures[0] for failures in last]:
            if best is None or self._is_earlier(one, best):
                best = one
        return best.sign if best else None

    def _is_earlier(self, one: Failure, other: Failure) -> bool:
        if one.sign.root != other.sign.root and not {one.sign.rule, other.sign.rule} & _HARDWARE:
            return one.sign.root and not other.before(one, limits().job["launcher_delay_s"])
        return self._surely_before(one, other)

    def leads(self, rule: str) -> bool:
        """Return whether a failure of this rule is no consequence of another, in any input."""
        return any(
            one.sign.rule == rule and not self._caused_elsewhere(log, one) for log, _, one in self._first
        )

    def _caused_elsewhere(self, log: int, one: Failure) -> bool:
        return any(
            other_log != log
            and _rank(other)[0] < _rank(one)[0]
            and not (episode.survived or one.before(other, self._skew_s) or _long_before(other, one))
            for other_log, episode, other in self._first[:_CAUSES_MAX]
        )

    def of_victims(self) -> tuple[Failure | None, bool]:
        """Return the job's own failure that explains all victims, and whether it surely was first."""
        verdicts: list[tuple[Failure | None, bool]] = []
        doubt = False
        for log, episode in self._episodes:
            if victims := [one for one in episode.failures if one.sign.rule in _VICTIMS]:
                verdict = self._cause(log, episode, victims[0])
                if verdict[0] is not None or not episode.survived:
                    verdicts.append(verdict)
                else:  # an earlier incident, which the job got over
                    doubt |= any(one.sign.rule == _VICTIM for one in victims)
        if not verdicts:  # or the reports are not lines of a log: a flight recorder's dumps, a table of RAS
            last = (one for _, episode, one in self._first if not episode.survived and self._is_own(one))
            vague = ("job.exited", _OF_DEVICE, *STOPS)  # a job that hangs runs into its time limit
            return None if doubt else next((one for one in last if one.sign.rule not in vague), None), True
        if any(cause is None for cause, _ in verdicts):
            return None, False
        return verdicts[-1][0], not doubt and all(certain for _, certain in verdicts)

    def _is_own(self, one: Failure) -> bool:
        return one.sign.rule not in _NOT_OWN and (not self._broken or one.sign.rule in _INDEPENDENT | STOPS)

    def _not_after(self, log: int, episode: Episode, victim: Failure) -> Iterator[tuple[Episode, Failure]]:
        """Yield the leading failures that may have happened shortly before the victim's."""
        for other_log, other_episode, one in self._first[:_CAUSES_MAX]:
            timed = one.latest_s is not None and victim.earliest_s is not None
            if other_episode is not episode and (other_log == log or (other_episode.survived and not timed)):
                continue
            # The launcher logs a death only after it has stopped the other ranks.
            late_s = limits().job["launcher_delay_s"] if one.sign.root else self._skew_s
            if not (_long_before(one, victim) or victim.before(one, late_s)):
                yield other_episode, one

    def _cause(self, log: int, episode: Episode, victim: Failure) -> tuple[Failure | None, bool]:
        own: list[tuple[Failure, bool]] = []
        hardware: list[Failure] = []
        for other_episode, one in self._not_after(log, episode, victim):
            rule, together = one.sign.rule, other_episode is episode
            timed = one.latest_s is not None and victim.earliest_s is not None
            above = together and one.sign.line.number <= victim.sign.line.number
            certain = above or one.sign.root or (timed and one.before(victim, -self._skew_s))
            elsewhere = not together and rule not in _LAST_WORDS
            if rule in _HARDWARE:
                hardware.append(one)
            elif other_episode.survived and elsewhere:
                continue
            elif self._is_own(one) and (certain or rule != "job.exited"):
                vague = rule in (_OF_DEVICE, _ABORTED, "job.files", "job.service", "cuda.no-context")
                closes = rule in _INDEPENDENT and _is_on_closing_host(one.sign, victim.sign)
                own.append((one, (certain or elsewhere or closes) and not vague))
        own = [pair for pair in own if all(self._surely_before(pair[0], other) for other in hardware)]
        return max(own, key=lambda pair: pair[1], default=(None, False))

    def _surely_before(self, one: Failure, other: Failure) -> bool:
        if one.before(other, self._skew_s) or other.before(one, self._skew_s):
            return one.before(other, self._skew_s)
        lines = one.sign.line, other.sign.line
        return lines[0].source is lines[1].source and lines[0].number < lines[1].number


def _is_on_closing_host(failure: Sign, victim: Sign) -> bool:
    """Return whether the victim says that the failure's host has closed a connection.

    Only a process that exits does that, and the lines of several processes are in no order.
    """
    closed = _CLOSED_BY.search(victim.line)
    host = failure.place.host.partition(".")[0]
    if not (closed and host):
        return False
    peer = closed["peer"]
    return bool(re.match(rf"{re.escape(host)}(?:$|[.-])", peer)) or (
        host == victim.place.host.partition(".")[0] and peer.replace(".", "").isdecimal()
    )


def _rank(one: Failure) -> tuple[int, int]:
    """Return a sort key: the failures that say most come first, and among them the earliest."""
    rule = one.sign.rule
    return _VAGUE.index(rule) + 1 if rule in _VAGUE else 0, one.latest_s or one.earliest_s or 0


def _long_before(one: Failure, later: Failure) -> bool:
    """Return whether a failure is older than the time for which peers wait."""
    limit = limits().job
    stated = _TIMEOUT.search(later.sign.line)
    return one.before(later, (int(stated[1]) / 1000 if stated else limit["timeout_s"]) + limit["slack_s"])


def _described(cause: Failure) -> str:
    line = cause.sign.line
    name = "standard input" if line.source.name == "-" else line.source.name
    where = f"{name}, line {line.number}" if line.number else name
    return f"{where} ({cause.sign.place})" if str(cause.sign.place) else where


def _explained(others: list[Diagnosis], following: list[Diagnosis], cause: Failure) -> list[Diagnosis]:
    """Return `others`, with the victims' reports as a remark in the diagnosis of their cause."""
    rule = cause.sign.rule
    reports = following[0].why.evidence[0]
    for one in others:
        oom = one.kind == "host_oom" and rule in (_OOM_KILL, "job.killed", "job.host-memory")
        if oom or one.why.rule == rule:
            remarks = (FIRST_FAILURE + _described(cause), f"followed from it: {reports}")
            return [with_remarks(one, *remarks), *(other for other in others if other is not one)]
    timed_out = any(one.kind == "collective_timeout" for one in following)
    evidence = [FIRST_FAILURE + _described(cause), cause.sign.line.strip()]
    place = cause.sign.place
    return [
        diagnosis_for_rule(
            "job.timeout-follows" if timed_out else "job.silence-follows",
            [*evidence, f"followed from it: {reports}"],
            events=[{"host": place.host or None, "rank": place.rank}],
        ),
        *others,
    ]


def _doubted(diagnosis: Diagnosis, cause: Failure) -> Diagnosis:
    rule = "job.timeout-unordered" if diagnosis.kind == "collective_timeout" else "job.silence-unordered"
    evidence = [diagnosis.why.evidence[0], f"the job also failed by itself: {_described(cause)}"]
    return diagnosis_for_rule(
        rule, [*evidence, cause.sign.line.strip()], events=diagnosis.events, raw_lines=diagnosis.raw_lines
    )
