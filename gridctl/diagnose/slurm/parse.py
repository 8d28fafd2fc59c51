"""Parse nodes from Slurm's output: scontrol, sinfo, sinfo -R, the REST API and slurmctld's log."""

import re
from collections.abc import Iterator, Sequence
from typing import Any

import msgspec

from gridctl.diagnose.input.fields import bare, field, hosts_in, ranks_in, rows_of
from gridctl.diagnose.input.json_docs import documents, looks_like_json
from gridctl.diagnose.input.text import PROMPT, all_lines, lines_with, sought, understood
from gridctl.diagnose.slurm.node import NODES_MAX, Node, without_stamp
from gridctl.diagnose.slurm.sinfo import sinfo
from gridctl.model.cluster.slurm_states import parse_state
from gridctl.model.health.diagnosis import InputText

_AFTER_REASON = re.compile(r" (?:Comment|AdminComment|Extra|InstanceId|InstanceType)=")
_INDICES = re.compile(r"gpu(?::[\w.-]{1,40})?:[0-9]{1,4}\(IDX:(?P<indices>[0-9,-]{1,200})\)")
_SETTING = re.compile(r"\s*(?:[A-Z]\w{1,40}=|: )")
_DEVICE_KEYS = ("hca", "probe", "rank", "gpu", "endpoint", "port", "device", "nic", "step", "interface")
_CTLD_WORDS = sought(
    "etting node",
    "reason set to",
    "_slurm_rpc_node_registration",
    "unexpectedly rebooted",
    " has low ",
    "not resumed by",
)
_COUNT_WORDS = sought("Count changed on node")
_SCONTROL_WORDS = sought("NodeName=", "Reason=")
#: A reason that was cut out with grep. Jobs have one too, but it is one word and has no stamp.
_LONE_REASON = re.compile(r"\s*Reason=(?:gres/|Low |Kill task|Not resp|Node unexp|.*\[\S+@[0-9T:-]{19}\])")
_CTLD_COUNT = re.compile(
    r"(?:error: )?(?:\w{1,60}: )?gres/(?P<gres>gpu[\w:./-]{0,60}): Count changed on node "
    r"(?P<node>[\w.-]{1,100}) \((?P<want>[0-9]{1,6}) != (?P<seen>[0-9]{1,6})\)"
)
_CTLD_STATE = re.compile(
    r"(?:error: )?(?:\w{1,60}: )?[Ss]etting node (?P<node>[\w.-]{1,100}) state to (?P<state>\w{2,20}) "
    r"with reason: ?(?P<reason>.*)"
)
_CTLD_REFUSED = re.compile(r"error: _slurm_rpc_node_registration node=\S{1,100} Invalid argument")
#: What slurmctld logs instead of the reason that it sets.
_CTLD_CAUSES = {
    "unexpectedly rebooted": "Node unexpectedly rebooted",
    "has low real_memory": "Low RealMemory",
    "has low socket": "Low socket*core*thread count",
    "has low cpu": "Low CPUs",
    "has low tmp_disk": "Low TmpDisk",
    "not resumed by ResumeTimeout": "ResumeTimeout reached",
}
_CTLD_CAUSE = re.compile(
    rf"(?:\w{{1,60}}: +){{0,3}}[Nn]ode (?P<node>[\w.-]{{1,100}}) (?P<cause>{'|'.join(_CTLD_CAUSES)})"
    r"(?: size \((?P<seen>[0-9]{1,12}) [</] (?P<want>[0-9]{1,12})\))?"
)
_CTLD_REASON = re.compile(
    r"(?:error: )?(?:\w{1,60}: )?[Nn]odes? (?P<node>[\w.,\[\]-]{1,500}) reason set to: ?(?P<reason>.*)"
)


class CountChanged(msgspec.Struct, frozen=True):
    """From slurmctld's log: a node registered with a different number of GPUs than configured."""

    node: str
    want: int
    seen: int


def read_nodes(inputs: Sequence[InputText]) -> Iterator[Node]:
    """Yield the nodes in any of Slurm's formats; a node may appear several times."""
    count = 0
    for input_text in inputs:
        for source in (_scontrol, _json, sinfo, _controller_log):
            for node in source(input_text):
                count += 1
                if count > NODES_MAX:
                    return
                yield node


def count_changes(inputs: Sequence[InputText]) -> dict[str, CountChanged]:
    """Return the GPU count changes in slurmctld's log, by node."""
    found: dict[str, CountChanged] = {}
    for input_text in inputs:
        for line in lines_with(input_text, *_COUNT_WORDS):
            if (match := _CTLD_COUNT.match(bare(line))) and len(found) < NODES_MAX:
                understood(line)
                found[match["node"]] = CountChanged(match["node"], int(match["want"]), int(match["seen"]))
    return found


def _scontrol(input_text: InputText) -> Iterator[Node]:
    """Parse `scontrol show node`, also with -o: a record begins at a line that begins with NodeName=."""
    if not any(
        "NodeName=" in line or _LONE_REASON.match(line) for line in lines_with(input_text, *_SCONTROL_WORDS)
    ):
        return
    record: list[str] = []
    for line in all_lines(input_text):
        if line.lstrip().startswith("NodeName="):
            yield from _record(record)
            record = [line]
        elif line.lstrip().startswith(("JobId=", "PartitionName=", "ReservationName=")) or PROMPT.match(line):
            yield from _record(record)  # not at a blank line: some releases print one above the reason
            record = []
        elif not record and _LONE_REASON.match(line):
            understood(line)
            yield Node(line.host or "an unnamed node", None, *_reason(line), source="scontrol")
        elif record and len(record) < 64 and _SETTING.match(line):
            record.append(line)
    yield from _record(record)


def _record(lines: list[str]) -> Iterator[Node]:
    name = _value(lines, "NodeName")
    if not name:
        return
    if parse_state(_value(lines, "State")) is not None:
        understood(*lines)
    used = _INDICES.search(_value(lines, "GresUsed"))
    reason, user = _reason(next((line for line in lines if _has_reason(line)), ""))
    for host in hosts_in(name):
        yield Node(
            name=host,
            state=parse_state(_value(lines, "State")),
            reason=reason,
            user=user,
            gpus_used=tuple(sorted(ranks_in(used["indices"]))) if used else (),
            gres=_value(lines, "Gres"),
            source="scontrol",
        )


def _value(lines: list[str], key: str) -> str:
    """Return the first value of a key; a later match may be in free text."""
    for line in lines:
        if match := re.search(rf"(?:^|\s){key}=(\S*)", line):
            return match[1]
    return ""


def _has_reason(line: str) -> bool:
    return line.lstrip().startswith("Reason=") or " Reason=" in line


def _reason(line: str) -> tuple[str, str]:
    """Return the reason and its author from "... Reason=free text [user@time]"."""
    text = (" " + line.lstrip()).partition(" Reason=")[2]
    if match := _AFTER_REASON.search(text):
        text = text[: match.start()]
    return without_stamp(text)


def _json(input_text: InputText) -> Iterator[Node]:
    described = False
    for document in documents(input_text, "state"):
        nodes = field(document, "nodes", "sinfo") if isinstance(document, dict) else None
        if isinstance(nodes, dict):
            nodes = [{"name": name, **node} for name, node in nodes.items() if isinstance(node, dict)]
        for node in nodes if isinstance(nodes, list) else ():
            if isinstance(node, dict):
                described = True
                for one in _rest(node) if not isinstance(node.get("nodes"), dict) else _group(node):
                    understood(input_text)
                    yield one
    if not described and looks_like_json(input_text):
        yield from _json_rows(input_text)


def _json_rows(input_text: InputText) -> Iterator[Node]:
    for row in rows_of(input_text, "state"):
        if any(row.get(key) is not None for key in _DEVICE_KEYS):
            continue
        value = row.get("state", "node_state")
        state = parse_state(value, row.get("state_flags", "flags")) if value is not None else None
        name = row.text("host") or row.text("name")
        if state is not None and (name or (isinstance(value, str) and "+" in value)):
            understood(input_text)
            reason, user = without_stamp(row.text("reason"))
            yield Node(name=name, state=state, reason=reason, user=row.text("by") or user, source="rows")


def _group(entry: dict[str, Any]) -> Iterator[Node]:
    """Parse an entry of `sinfo --json` since Slurm 23.02: nodes that share a state and a reason."""
    node, reason, gres = (
        part if isinstance(part := entry.get(key), dict) else {} for key in ("node", "reason", "gres")
    )
    names = entry["nodes"].get("nodes")
    shared = {"state": node.get("state"), "reason": reason.get("description"), "gres": gres.get("total")}
    for name in names if isinstance(names, list) else ():
        yield from _rest({"name": name, "reason_user": reason.get("user"), **shared})


def _rest(node: dict[str, object]) -> Iterator[Node]:
    """Parse a node of slurmrestd or `sinfo --json`: the state is a word with separate flags, or a list."""
    state = field(node, "state", "node_state")
    flags = field(node, "state_flags", "flags")
    if isinstance(state, dict):
        state = field(state, "state", "current")
    name = field(node, "name", "hostname", "node", "nodes")
    parsed = parse_state(state if state is not None else [], flags)
    if not isinstance(name, str) or (parsed is None and state is None):
        return
    reason, user = without_stamp(str(field(node, "reason") or ""))
    used = _INDICES.search(str(field(node, "gres_used") or "")[:2000])
    yield Node(
        name=name,
        state=parsed,
        reason=reason,
        user=str(field(node, "reason_set_by_user", "reason_user") or user),
        gpus_used=tuple(sorted(ranks_in(used["indices"]))) if used else (),
        gres=str(field(node, "gres") or "")[:200],
        source="rest",
    )


def _controller_log(input_text: InputText) -> Iterator[Node]:
    """Parse the states and reasons that slurmctld logs when it sets them."""
    for line in lines_with(input_text, *_CTLD_WORDS):
        message = bare(line)
        if _CTLD_REFUSED.match(message):  # repeated for as long as the reason holds
            understood(line)
        elif match := _CTLD_STATE.match(message):
            understood(line)
            state = parse_state(match["state"])
            yield Node(
                name=match["node"], state=state, reason=match["reason"].strip(), user="slurm", source="log"
            )
        elif match := _CTLD_CAUSE.match(message):
            understood(line)
            sizes = f" (reported:{match['seen']} < configured:{match['want']})" if match["seen"] else ""
            yield Node(name=match["node"], reason=_CTLD_CAUSES[match["cause"]] + sizes, source="log")
        elif match := _CTLD_REASON.match(message):
            understood(line)
            for host in hosts_in(match["node"]):
                yield Node(name=host, reason=match["reason"].strip(), source="log")
