"""The text of `gridctl diagnose`: for each host the action, the reason, and then the evidence."""

from collections.abc import Iterator, Sequence

from gridctl.cli.output import escape, wrap
from gridctl.model.health.diagnosis import EXPLAINS, FIRST_FAILURE, SEEN_BY, Diagnosis, FirstFailure

#: Action -> what to do. The others read well without their underscores.
_PLAIN = {
    "none": "nothing to do",
    "observe": "keep it running and watch it",
    "per_gpu": "treat each GPU as listed below",
    "per_node": "treat each node as listed below",
    "run_ab_test": "run the same step on other hardware",
    "collect_stacks": "collect the stacks of all ranks",
    "collect_stacks_then_restart": "collect the stacks of all ranks, then restart the job",
    "gather_shards_before_evacuation": "gather the checkpoint's shards before any node leaves",
    "fail_verification": "do not trust this run",
    "reject_checkpoint": "do not use this checkpoint",
    "use_previous_checkpoint": "use the previous checkpoint",
    "fix_config": "fix the configuration",
    "fix_app": "fix the program",
    "restart_app": "restart the job",
    "refuse_spare": "do not use this spare",
    "manual_review": "look into it",
    "page_facility": "page the facility's staff",
    "check_cooling": "check the cooling",
    "check_power": "check the power supply",
    "defer_reset_to_window": "reset the GPU",
    "replace_dimm_in_window": "replace the memory module",
    "reset_gpu_before_reuse": "reset the GPU before it is used again",
    "rollback_driver": "roll the driver back",
    "drain_and_check_cable": "drain the node and check the cable",
    "drain_then_restart_fabricmanager": "drain the node, then restart the fabric manager",
    "drain_and_reset_gpu": "drain the node and reset the GPU",
    "drain_and_diagnose": "drain the node and run diagnostics",
    "drain_and_reseat": "drain the node and reseat the card",
    "drain_and_replace_drive": "drain the node and replace the drive",
    "drain_and_replace_gpu": "drain the node and replace the GPU",
    "isolate_suspect_rank": "check the suspect rank first",
    "isolate_suspect_peer": "isolate the suspect host",
    "evacuate_and_reset_gpu": "move the job off and reset the GPU",
    "evacuate_and_reboot": "move the job off and reboot the node",
    "evacuate_and_inspect_pcie": "move the job off and inspect the PCIe path",
    "evacuate_and_replace_gpu": "move the job off and replace the GPU",
    "evacuate_domain_check_switch": "move jobs off the NVLink domain and check its switch",
    "keep_drained": "keep the node drained",
    "hold_node_out_of_service": "keep the node out of service",
    "replace_gpu": "replace the GPU",
    "quarantine": "quarantine the node",
}
_WHEN = {
    "now": "now",
    "after_job": "when the job has ended",
    "after_restart": "when the job restarts",
    "window": "in the next maintenance window",
    "before_admission": "before it takes another job",
}
_SGR = {"fatal": "1;31", "critical": "1;31", "warning": "1;33", "info": "1"}
#: Summaries of other diagnoses, which are printed themselves.
_SUMMARIES = ("xid.mixed", "xid.mixed_nodes")
_LABEL_CHARS = 12
_WIDTH_MIN = 40
_EVIDENCE_MAX = 12
_NAMES_MAX = 16


def verdicts(found: Sequence[Diagnosis], width: int, colour: bool) -> str:
    """Return the wrapped text. Hosts with the same verdict share it; what was not understood comes last."""
    groups: dict[tuple[object, ...], list[Diagnosis]] = {}
    named = tuple(f": {one.first_failure.error}" for one in found if one.first_failure)
    for one in sorted(found, key=_is_unread):
        repeats = (
            _is_unread(one) and one.event_count == 1 and "".join(one.why.evidence[-2:-1]).endswith(named)
        )
        if one.why.rule not in _SUMMARIES and not repeats:
            key = (one.why.rule, one.xid, one.sxid, one.severity, one.action, one.when, one.why.evidence[-1])
            groups.setdefault((*key, id(one)) if _is_of_job(one) else key, []).append(one)
    width = max(width, _WIDTH_MIN)
    calm = all(one.action == "none" for one in found)
    return "\n".join(
        "".join(_block(group, _headline(group, calm), width, colour)) for group in groups.values()
    )


def _is_unread(one: Diagnosis) -> bool:
    return one.why.rule.startswith(("reading.", "nothing-understood"))


def _is_of_job(one: Diagnosis) -> bool:
    """Return whether it comes from a look at a running job. Its first line of evidence is then the answer."""
    return one.why.rule.startswith("running.")


def _block(group: Sequence[Diagnosis], headline: str, width: int, colour: bool) -> Iterator[str]:
    for line in wrap(escape(headline), width):
        yield f"\x1b[{_SGR[group[0].severity]}m{line}\x1b[0m\n" if colour else f"{line}\n"
    previous = ""
    for label, text in _facts(group):
        for line in wrap(escape(text), width - _LABEL_CHARS):
            yield f"  {label if label != previous else '':<{_LABEL_CHARS - 2}}{line}\n"
            previous = label


def _headline(group: Sequence[Diagnosis], calm: bool) -> str:
    """Return the hosts and their action. `calm`: no diagnosis at all asks for anything."""
    one = group[0]
    if _is_unread(one):
        return "Not understood"
    if _is_of_job(one):
        return one.why.evidence[0]
    action = _plain(one.action) + (f", {_WHEN[one.when]}" if one.when in _WHEN else "")
    if one.action == "restart_app" and one.when == "after_restart":
        action = _plain(one.action)
    elif one.why.rule == "job.exception":
        action = "read the job's first failure"
    elif one.why.rule == "job.relayed":
        action = "read the log of the process that died"
    elif one.action == "none" and not calm:
        action = "for information"
    elif one.action == "isolate_suspect_rank":
        ranks = [f"rank {event['rank']}" for other in group for event in other.events if "rank" in event]
        ranks = ranks or [f"process {event['pid']}" for event in one.events if "pid" in event]
        action = f"check {_listed(ranks)} first" if ranks else action
    hosts = sorted({host for other in group for host in other.hosts})
    return f"{', '.join(hosts)}: {action}" if hosts else action[0].upper() + action[1:]


def _plain(action: str) -> str:
    return _PLAIN.get(action, action.replace("_", " "))


def _facts(group: Sequence[Diagnosis]) -> Iterator[tuple[str, str]]:
    one = group[0]
    code = f"Xid {one.xid}: " if one.xid is not None else f"SXid {one.sxid}: " if one.sxid is not None else ""
    yield "Reason", code + one.why.evidence[-1]
    first = next((other.first_failure for other in group if other.first_failure), None)
    if first and first.own and _is_stop(one):
        yield "Evidence", first.error
    elif first and first.own:
        yield from _first_failure(first)
    lines = list(dict.fromkeys(line for other in group for line in _evidence(other, len(group) > 1)))
    yield from (("Evidence", line) for line in lines[:_EVIDENCE_MAX])
    if len(lines) > _EVIDENCE_MAX:
        yield "Evidence", f"and {len(lines) - _EVIDENCE_MAX} more lines, which -o json lists"
    if first and not first.own:
        yield from _first_failure(first)
    if one.action in ("per_gpu", "per_node"):
        yield from (("Each", line) for other in group for line in _each(other))
    if not _is_unread(one):
        fault = "" if one.fault == "unknown" else f", fault: {one.fault}"
        yield "Rule", f"{one.why.rule} ({one.kind}, {one.severity}{fault})"


def _is_stop(one: Diagnosis) -> bool:
    """Return whether Slurm ended the job, so that no process of it failed first."""
    return one.why.rule in ("job.time-limit", "job.preempted", "job.cancelled", "slurm.node-failure")


def _evidence(one: Diagnosis, shared: bool) -> Iterator[str]:
    """Yield the lines of evidence, each with the host and device that it does not name itself."""
    error = one.first_failure.error if one.first_failure else None
    device = one.pci
    for line in one.why.evidence[_is_of_job(one) : -1]:
        if line == f"{EXPLAINS}{error}":
            yield "this explains the job's error"
            continue
        if error and (line.startswith(FIRST_FAILURE) or " ".join(line.split()).endswith(error)):
            continue
        if one.first_failure and line == f"{SEEN_BY}{_who(one.first_failure)}" and not _is_stop(one):
            continue
        host = one.hosts[0] if shared and len(one.hosts) == 1 and one.hosts[0] not in line else ""
        named = any(one.pci and one.pci[5:-2] in other.lower() for other in one.why.evidence)
        where = " ".join(filter(None, (host, "" if named else device)))
        device = None
        yield f"{where}: {line}" if where else line


def _each(one: Diagnosis) -> Iterator[str]:
    for event in one.events:
        names = [str(event[key]) for key in ("node", "host", "pci") if event.get(key)]
        names += [f"GPU {event['index']}"] if event.get("index") is not None else []
        if names and event.get("action"):
            yield f"{' '.join(names)}: {_plain(str(event['action']))}"


def _who(first: FirstFailure) -> str:
    return " on ".join(filter(None, ("" if first.rank is None else f"rank {first.rank}", first.host)))


def _first_failure(first: FirstFailure) -> Iterator[tuple[str, str]]:
    where = ("standard input" if first.file == "-" else first.file) + (
        f", line {first.line}" if first.line else ""
    )
    ended = f", exit code {first.exit_code}" if first.exit_code else ""
    did = "failed first" if first.own else "noticed it first, but is not shown to be the cause"
    yield "First", f"{_who(first) or 'a process'} {did}{ended} ({where})"
    yield "First", first.error
    if first.frame:
        yield "First", f"at {first.frame}"
    for label, names in (("Likewise", first.alike), ("Followed", first.followed)):
        if names:
            yield label, _listed(names)


def _listed(names: Sequence[str]) -> str:
    """Join names as "ranks 1, 2, n7"; ranks come first."""
    shown = [*names[:1], *(name.removeprefix("rank ") for name in names[1:_NAMES_MAX])]
    if len(names) > 1 and names[1].startswith("rank "):
        shown[0] = shown[0].replace("rank", "ranks")
    return ", ".join(shown) + (f" and {len(names) - _NAMES_MAX} more" if len(names) > _NAMES_MAX else "")
