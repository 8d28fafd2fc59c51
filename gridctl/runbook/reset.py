"""The `reset` runbook: reset a GPU of an idle node, or reboot the node. Pure.

A reset cannot be undone, so evidence comes first: the destructive step starts only with evidence or an
operator's waiver (`may_be_reset`, checked right before it). The agent runs the site's configured command once
per run. The node stays cordoned.
"""

from collections.abc import Iterator, Mapping

import msgspec

from gridagent.common.plural import plural
from gridagent.wire import Blocker, NodeStatus, ResetReport
from gridctl.errors import Refused
from gridctl.model.fleet import Node, Sample, jobs
from gridctl.model.plans import Call, Plan, Request, Step
from gridctl.model.policy import Policy
from gridctl.model.runs import Incident
from gridctl.runbook.advice import move_command
from gridctl.runbook.engine import preconditions
from gridctl.runbook.engine.checks import Check, Context, Problem
from gridctl.runbook.engine.evidence import DESTROYED_BY, missing, newest
from gridctl.runbook.engine.gates import with_digest
from gridctl.runbook.swap import preflight
from gridctl.runbook.swap.launchers import must_stay_up
from gridctl.runbook.swap.preflight import fatal
from gridctl.runbook.swap.selection import refuse_if_fatal, status_of

#: The names of the two among the actions of findings.
GPU, REBOOT = "drain_and_reset_gpu", "evacuate_and_reboot"
#: Finding actions that this runbook handles with a GPU reset.
GPU_RESET_ACTIONS = (GPU, "evacuate_and_reset_gpu", "reset_gpu_before_reuse", "defer_reset_to_window")
#: The keys of agent.toml, with an example.
COMMANDS = {
    "gpu": 'reset_gpu = ["nvidia-smi", "--gpu-reset", "-i", "{uuid}"]',
    "reboot": 'reboot = ["systemctl", "reboot"]',
}

#: A node may take five minutes to collect; then its archive is fetched.
EVIDENCE_S = 900.0
COMMAND_S = {"gpu": 180.0, "reboot": 60.0}
#: Time for a GPU to report again, or for a node with much memory and many devices to boot.
BACK_S = {"gpu": 120.0, "reboot": 1800.0}
#: If the end time of a reset is unknown, only a sample at most this old counts.
FRESH_S = 5.0

#: Failure codes of a call that the agent did not answer.
NO_ANSWER_CODES = ("node-unreachable", "rank-silent")
#: States of a live rank as agents report them; a process that is merely disconnected may come back.
_LIVE_STATES = ("training", "standing", "frozen")


def command_for(action: str, node: str, device: str) -> str:
    """Return the command line for a finding's action; "" if it is no reset or the GPU is unknown."""
    if action in GPU_RESET_ACTIONS and device.startswith("gpu:"):
        return f"gridctl reset plan {node} --gpu {device.removeprefix('gpu:')}"
    return f"gridctl reset plan {node} --reboot" if action == REBOOT else ""


def build(
    request: Request,
    nodes: Mapping[str, Node],
    samples: Mapping[str, Sample],
    incident: Incident,
    policy: Policy,
    *,
    plan_id: str,
    now_unix_s: float,
) -> Plan:
    """Return the digested plan. `samples` are the newest of the node's devices. Raises `Refused`."""
    node = nodes.get(request.node)
    if node is None:
        raise Refused("unknown-node", f"the fleet has no node {request.node!r}; `gridctl nodes` lists them")
    refuse_if_fatal(list(preflight.node_blockers(node, "", policy)))
    refuse_if_fatal(
        [
            *_stalled_job_blockers(node, nodes),
            *process_blockers(node, incident),
            *_request_blockers(request, node, samples),
        ]
    )
    action = GPU if request.devices else REBOOT
    collects = not request.waiver and missing(incident, action) is not None
    return with_digest(
        Plan(
            id=plan_id,
            runbook="reset",
            incident=incident.id,
            who=request.who,
            node=node.name,
            job="",
            devices=request.devices,
            created_unix_s=now_unix_s,
            expires_unix_s=now_unix_s + policy.plan_expiry_s,
            steps=list(_steps(request, node, samples, collects=collects)),
            relied_on=preconditions.node_facts(node.name, nodes),
            action=action,
            waiver=request.waiver,
            notes=list(_notes(request, node, samples, incident, action)),
        )
    )


def process_blockers(node: Node, incident: Incident | None = None) -> Iterator[Blocker]:
    """Yield a blocker for every rank and spare, known to the agent, that a reset would kill."""
    status = status_of(node)
    if not status.complete:
        text = f"the agent of {node.name} has just started: some processes may not have reconnected yet"
        yield fatal("not-idle", f"{text}. Plan again in ten seconds")
    for rank in status.ranks:
        if rank.state in _LIVE_STATES:
            text = f"rank {rank.rank} of {rank.job} (process {rank.pid}) is {rank.state} on {node.name}"
            yield fatal("not-idle", f"{text}: move it with `{move_command(node.name, incident)}`")
    for spare in status.spares:
        text = f"a spare is {spare.state} on {node.name}: stop its process {spare.pid}, and park another"
        yield fatal("not-idle", f"{text} elsewhere (`gridagent park`)")


def _stalled_job_blockers(node: Node, nodes: Mapping[str, Node]) -> Iterator[Blocker]:
    for job in jobs(nodes.values()):
        if job.state == "standing" and any(rank.node == node.name for rank in job.ranks):
            text = f"{job.name} is stalled, waiting for a rank that was on {node.name}: recover it first"
            yield fatal("job-stands", f"{text} (`gridctl fix {job.name}`)")


def _request_blockers(request: Request, node: Node, samples: Mapping[str, Sample]) -> Iterator[Blocker]:
    kind = _kind(request.devices)
    if len(request.devices) > 1 or any(not device.startswith("gpu:") for device in request.devices):
        yield fatal("bad-request", f"{request.devices} is not a single GPU: expected gpu:N")
    elif kind == "gpu" and request.devices[0] not in samples:
        known = ", ".join(sorted(name for name in samples if name.startswith("gpu:"))) or "no GPU"
        yield fatal(
            "unknown-device",
            f"{node.name} does not report {request.devices[0]} (it reports {known}), so its recovery could"
            " not be verified. Is `nvml` or `amdsmi` among the sources in its agent.toml?",
        )
    for device in request.devices:
        if count := _count(samples, device, "processes"):
            text = f"the driver reports {plural(count, 'process', 'processes')} on {device} of {node.name}"
            yield fatal("not-idle", f"{text}: stop all processes on that GPU first")
    if not request.devices and (why := must_stay_up(status_of(node))):
        yield fatal("not-idle", f"{why}: reboot the node after the job has ended")
    if kind not in status_of(node).resets:
        text = f"{node.name} has no command for this action: add `{COMMANDS[kind]}` to its agent.toml"
        yield fatal("no-command", f"{text} and restart its agent")


def _count(samples: Mapping[str, Sample], device: str, metric: str) -> int:
    value = samples[device].values.get(metric) if device in samples else None
    return int(value) if isinstance(value, int | float) and value > 0 else 0


def _kind(devices: list[str]) -> str:
    return "gpu" if devices else "reboot"


def _gpu_identity(sample: Sample) -> dict[str, str]:
    """Return the GPU's UUID and PCI address, as far as its driver reported them."""
    return {name: sample.about[name] for name in ("uuid", "pci") if name in sample.about}


# --------------------------------------------------------------------------------------------------


def _steps(request: Request, node: Node, samples: Mapping[str, Sample], *, collects: bool) -> Iterator[Step]:
    def call(kind: str, deadline_s: float, **args: str) -> Call:
        return Call(node=node.name, url=node.url, kind=kind, args=args, deadline_s=deadline_s)

    kind = _kind(request.devices)
    what = f"reset {request.devices[0]} of {node.name}" if request.devices else f"reboot {node.name}"
    release = [msgspec.structs.replace(call("run.end", 15.0), tolerate=["node-unreachable"])]
    yield Step(name="engage", text="reserve the node for this run", inverse=release)
    if not status_of(node).cordoned:
        yield Step(
            name="cordon",
            text=f"cordon {node.name}: no new ranks are placed on it; it stays cordoned after the reset",
            calls=[call("node.cordon", 30.0, reason=f"gridctl reset: {what}")],
            verify="cordoned",
            inverse=[call("node.uncordon", 15.0)],
            stays_after="reset",
            deadline_s=45.0,
        )
    if collects:
        yield Step(
            name="evidence",
            text="collect, fetch and verify evidence; nothing is reset without it",
            calls=[call("evidence.collect", EVIDENCE_S)],
            deadline_s=EVIDENCE_S,
            hasty=True,
        )
    reset = {"boot": status_of(node).boot_id}
    if request.devices:  # after an agent restart the index may refer to another GPU
        reset |= {"device": request.devices[0], **_gpu_identity(samples[request.devices[0]])}
    yield Step(
        name="reset",
        text=f"{what} with the command in its agent.toml; this cannot be undone",
        calls=[call("node.reset", COMMAND_S[kind], **reset)],
        precheck="may-be-reset",
        verify="carried-out",
        deadline_s=COMMAND_S[kind] + 30.0 if kind == "gpu" else BACK_S[kind],
        commits=True,
    )
    back = (
        "wait until the GPU reports again and needs no recovery action"
        if kind == "gpu"
        else "wait until the node responds with a new boot id"
    )
    yield Step(name="back", text=back, verify=f"{kind}-back", deadline_s=BACK_S[kind])
    yield Step(name="end", text="release the node", calls=release, deadline_s=30.0)


def _notes(
    request: Request, node: Node, samples: Mapping[str, Sample], incident: Incident, action: str
) -> Iterator[str]:
    status = status_of(node)
    yield f"this cannot be undone; it discards {DESTROYED_BY[action]}"
    if request.waiver:
        yield f"evidence for {incident.id} was waived by {request.who}: {request.waiver}"
    elif taken := newest(incident):
        yield f"evidence for {incident.id} was collected by {taken['who']}: {taken['file']}"
    else:
        yield f"no evidence for {incident.id} yet: it is collected first, and nothing is reset without it"
    if action == REBOOT:
        yield "processes not started with `gridagent exec` or `park` are not detected, and will be killed"
    if request.devices and (which := _gpu_identity(samples[request.devices[0]])):
        yield f"{request.devices[0]} is {' at '.join(which.values())}"
    if request.devices and "nvlink_down" in samples[request.devices[0]].values:
        yield f"the NVLinks of {request.devices[0]} go down during the reset: other GPUs lose them meanwhile"
    if request.devices and (recovery := _recovery(samples[request.devices[0]])):
        yield f"the driver requests recovery action {recovery:g} for {request.devices[0]}"
    if request.devices and samples[request.devices[0]].values.get("recovery_action_supported") == 0:
        yield "the driver reports no recovery action (before 565): the GPU is back once it gives values again"
    if status.cordoned:
        yield f"{node.name} is cordoned by {status.cordon_owner or 'somebody'} ({status.cordon_reason})"
    yield f"{node.name} stays cordoned: run `gridctl uncordon {node.name}` once you have found it healthy"


# --------------------------------------------------------------------------------------------------


def may_be_reset(context: Context) -> Problem | None:
    """Check right before the reset that there is evidence or a waiver, and that the node is still idle."""
    plan = context.plan
    if not plan.waiver:
        if context.incident is None:
            return Problem("no-evidence", f"unknown incident {plan.incident}: nothing was reset")
        if problem := missing(context.incident, plan.action):
            return problem
    node = context.nodes.get(plan.node)
    if node is None or not node.reachable or node.status is None:
        why = node.error if node else "not polled"
        return Problem(
            "node-unreachable", f"{plan.node} is unreachable ({why}): its state is unknown, nothing was reset"
        )
    if node.status.boot_id != _boot_before(plan):
        return Problem("stale-plan", f"{plan.node} has rebooted since the plan was made: nothing was reset")
    if not node.status.cordoned:
        return Problem("not-idle", f"{plan.node} is no longer cordoned: nothing was reset")
    blocker = next(process_blockers(node), None)
    return Problem(blocker.code, f"{blocker.text}. Nothing was reset") if blocker else None


def _command_succeeded(context: Context) -> Problem | None:
    report = msgspec.convert(context.values[0], ResetReport)
    if report.status in (0, None) or _has_booted(context):
        return None
    known = " Its effect is unknown, so the node stays cordoned" if report.begun is not False else ""
    ended = f"ended by signal {-report.status}" if report.status < 0 else f"ended with status {report.status}"
    text = f"the command on {context.plan.node} {ended}: {report.text or 'no output'}.{known}"
    return Problem("reset-failed", text, final=report.status > 0 or bool(context.plan.devices))


def _gpu_back(context: Context) -> Problem | None:
    """Check that the GPU has reported since the reset and that its driver requests no further recovery."""
    device, status = context.plan.devices[0], _reachable_status(context)
    if status is None:
        return _unreachable(context)
    value = next(iter(context.done.get("reset", [])), None)
    ended_unix_s = None if value is None else msgspec.convert(value, ResetReport).t_unix_s
    since_unix_s = status.now_unix_s - FRESH_S if ended_unix_s is None else ended_unix_s
    sample = context.samples.get(device)
    if sample is None or sample.t_unix_s <= since_unix_s:
        return _not_back(f"{device} of {status.node} has not reported since the reset")
    requested = _reset_call(context.plan).args
    if any(requested.get(name, known) != known for name, known in _gpu_identity(sample).items()):
        return _not_back(f"{device} of {status.node} is a different GPU now")
    values = sample.values
    if values.get("lost"):
        return _not_back(f"{device} of {status.node} is lost")
    if all(value is None for name, value in values.items() if name != "lost"):
        return _not_back(f"{device} of {status.node} reports no values: its driver is not responding")
    recovery = _recovery(sample)
    if recovery is None:
        return _not_back(f"the driver does not report whether {device} needs a recovery action")
    return (
        _not_back(f"the driver still requests recovery action {recovery:g} for {device}")
        if recovery
        else None
    )


def _recovery(sample: Sample) -> float | None:
    """Return the driver's requested recovery action: 0 also if it has no such field, None if unreported."""
    action = sample.values.get("recovery_action", 0.0)
    if action is None and sample.values.get("recovery_action_supported") == 0:
        return 0.0
    return float(action) if isinstance(action, int | float) else None


def _reboot_back(context: Context) -> Problem | None:
    if _reachable_status(context) is None:
        return _unreachable(context)
    if _has_booted(context):
        return None
    return _not_back(f"{context.plan.node} responds but has not rebooted: its boot id is unchanged")


def settled(context: Context, *, final: bool) -> Problem | None:
    """Infer the outcome of a reset whose report was lost, like `checks.settled`.

    Returns:
        A problem with code "committed" if it took place, "reset-failed" if it did not, "outcome-unknown" if
        an operator must decide, or "node-unreachable" if the agent may know more; None while undecided.
    """
    plan, failure = context.plan, context.failure
    why = failure.text if failure else "no details"
    if plan.devices:
        text = f"it is unknown whether {plan.devices[0]} of {plan.node} was reset ({why})"
        if failure and failure.code in NO_ANSWER_CODES:
            return Problem("node-unreachable", f"{text}: `gridctl run resume` queries the outcome again")
        again = "The reset is not repeated: check the GPU, then continue with `gridctl run resume`"
        return Problem("outcome-unknown", f"{text}. {again}")
    if _has_booted(context):
        return Problem("committed", f"{plan.node} responds with a new boot id: it was rebooted")
    if final and _reachable_status(context):
        text = f"{plan.node} responds with the same boot id: it was not rebooted ({why})"
        return Problem("reset-failed", text)
    return None


CHECKS: dict[str, Check] = {
    "may-be-reset": may_be_reset,
    "carried-out": _command_succeeded,
    "gpu-back": _gpu_back,
    "reboot-back": _reboot_back,
}


def _not_back(text: str) -> Problem:
    return Problem("not-back", text, final=False)


def _unreachable(context: Context) -> Problem:
    node = context.nodes.get(context.plan.node)
    why = node.error if node else "not polled"
    return _not_back(f"{context.plan.node} is unreachable ({why}): its state is unknown")


def _reachable_status(context: Context) -> NodeStatus | None:
    node = context.nodes.get(context.plan.node)
    return node.status if node and node.reachable else None


def _boot_before(plan: Plan) -> str:
    """Return the boot id in which the plan's reset call is meant to run."""
    return str(_reset_call(plan).args["boot"])


def _reset_call(plan: Plan) -> Call:
    return next(call for step in plan.steps for call in step.calls if call.kind == "node.reset")


def _has_booted(context: Context) -> bool:
    status = _reachable_status(context)
    return not context.plan.devices and status is not None and status.boot_id != _boot_before(context.plan)
