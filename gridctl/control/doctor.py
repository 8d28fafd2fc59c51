"""The checks of `gridctl doctor` and of the console's doctor view."""

import contextlib
import time
from collections.abc import Iterator

import gridctl
from gridagent.common.plural import plural
from gridagent.wire import NodeStatus
from gridctl.client import routes
from gridctl.client.queries import protection_of
from gridctl.control import connect
from gridctl.control.hosted.checks import Check, check_files, guarded
from gridctl.errors import GridctlError, NoResponse, Refused
from gridctl.home import Home
from gridctl.model.cluster import hostlist
from gridctl.model.display.lag import lag_warning
from gridctl.model.fleet import Node, unmonitored
from gridctl.model.recovery.protection import SPARE, JobProtection
from gridctl.model.recovery.rollout import RolloutStatus
from gridctl.model.security.attestation import Attestations, Selection, by_text

#: An agent renews with ten days left; until then nothing is wrong.
EXPIRY_WARN_S = 9 * 86400.0


def checks(home: Home) -> list[Check]:
    """Check a home's files, its controller and its nodes. Starts no controller."""
    return [*guarded("home", _files(home)), *guarded("live", _live(home))]


def _files(home: Home) -> Iterator[Check]:
    racks: dict[str, str] = {}
    with contextlib.suppress(GridctlError), contextlib.closing(connect(home)) as controller:
        racks = {node.name: node.rack for node in controller.view("nodes", Node) if node.status}
    yield from check_files(home, racks)


def _live(home: Home) -> Iterator[Check]:
    try:
        controller = connect(home)
    except NoResponse as error:
        yield Check(what="controller", state="unknown", text=str(error))
        return
    with contextlib.closing(controller):
        health = controller.health()
        text = f"process {health['pid']}, {health['mode']}, version {health['version']}"
        same = health["version"] == gridctl.__version__
        yield Check(what="controller", state="ok" if same else "warn", text=text)
        if warning := lag_warning(health.get("lag_s", 0.0)):
            yield Check(what="controller lag", state="warn", text=warning)
        yield from _rollout(controller.request(routes.ROLLOUT))
        with contextlib.suppress(Refused):  # a tenant's people may not ask
            for state, text in controller.request(routes.KUBE_CHECKS):
                yield Check(what="kubernetes", state=state, text=text)
        yield from _attestation(controller.request(routes.ATTESTATIONS, Selection()))
        with contextlib.suppress(Refused):  # only the leader answers, and not to a tenant's people
            for key in controller.request(routes.KEYS):
                if key.todo:
                    state = "fail" if key.state in ("locked", "unreadable") else "warn"
                    yield Check(what="escrow", state=state, text=f"tenant {key.tenant}: {key.todo}")
        notices = controller.request(routes.NOTIFY)
        if notices.read_only:
            text = f"NOBODY IS NOTIFIED of incidents by this controller: {notices.read_only}"
            yield Check(what="people", state="warn", text=text)
        for late in notices.late:
            attempts = plural(late.attempts, "attempt")
            text = f"{late.receiver} not notified of {late.thread} after {attempts}: {late.why}"
            yield Check(what="people", state="warn", text=text)
        nodes = controller.view("nodes", Node)
        yield from version_skew(health["version"], nodes)
        for job in protection_of(controller, compare=True):
            yield from job_protection(job)
        for node in nodes:
            yield from _node(node)


def version_skew(controller: str, nodes: list[Node]) -> Iterator[Check]:
    """Yield one check for each version of the agent, with the hostlist of the nodes that need an upgrade."""
    by_version: dict[str, list[str]] = {}
    for node in nodes:
        if node.reachable and node.status:  # the others are reported as unknown, one by one
            by_version.setdefault(node.status.version, []).append(node.name)
    for version, names in sorted(by_version.items()):
        text = f"gridagent {version} on {len(names)} of {plural(len(nodes), 'node')}"
        if version == controller:
            yield Check(what="versions", state="ok", text=f"{text}, like the controller")
        else:
            advice = f"install the same version and restart the agent on {hostlist.compress(names)}"
            yield Check(
                what="versions", state="warn", text=f"{text}, but the controller is {controller}: {advice}"
            )


def job_protection(job: JobProtection) -> Iterator[Check]:
    """Yield what a running job lacks, and the spares that it can and cannot use.

    Equal versions of the agents say nothing about that: a process keeps the code that it started with.
    """
    for what, why in job.missing.items():
        if what != SPARE or not job.unusable_spares:
            yield Check(what="protection", state="warn", text=f"{job.job} has no {what}: {why}")
    if job.preemption:
        yield Check(what="protection", state="warn", text=job.preemption)
    if job.usable_spares is None:
        text = f"{job.job} could not be compared with the spares: its ranks answer only between two steps"
        yield Check(what="spares", state="unknown", text=text)
    elif job.usable_spares or job.unusable_spares:
        text = f"{job.job} can use {plural(job.usable_spares, 'spare')}"
        if why := next(iter(job.unusable_spares.values()), ""):
            text += f", and not those on {hostlist.compress(job.unusable_spares)}: {why}"
        yield Check(what="spares", state="warn" if why else "ok", text=text)


def _attestation(found: Attestations) -> Iterator[Check]:
    if found.mode == "off":
        return
    if attested := sum(verdict.attested for verdict in found.nodes):
        text = f"{attested} of {plural(len(found.nodes), 'node')} attested, mode {found.mode}"
        yield Check(what="attestation", state="ok", text=text)
    failed = [verdict for verdict in found.nodes if verdict.t_unix_s and not verdict.attested]
    for text in by_text(failed):
        yield Check(what="attestation", state="fail" if found.mode == "require" else "warn", text=text)
    for text in by_text([verdict for verdict in found.nodes if not verdict.t_unix_s]):
        yield Check(what="attestation", state="unknown", text=text)


def _rollout(status: RolloutStatus) -> Iterator[Check]:
    if status.state == "disarmed":
        text = f"disarmed: {status.why}; see `gridctl policy status`, then run `gridctl policy rearm`"
        yield Check(what="auto", state="warn", text=text)
    elif status.stage and status.state == "armed":
        yield Check(what="auto", state="ok", text=f"armed at stage {status.stage}: {status.scope}")


def _node(node: Node) -> Iterator[Check]:
    from gridctl.trust import skew_warning

    what = f"node {node.name}"
    if not node.reachable or node.status is None:
        why = f"{node.error}; check that its agent runs and its port is open" if node.error else ""
        yield Check(what=what, state="unknown", text=f"unreachable: {why or 'not polled yet'}")
        return
    now = time.time()
    status = node.status
    warnings = []
    if skew := skew_warning(now, now + node.skew_s):
        warnings.append(skew)
    left_s = status.cert_not_after_unix_s - now
    if status.cert_not_after_unix_s and left_s < EXPIRY_WARN_S:
        warnings.append(f"certificate expires in {left_s / 86400:.1f} days and has not been renewed")
    warnings += status.config_warnings
    if status.cordoned:
        warnings.append(f"cordoned by {status.cordon_owner}: {status.cordon_reason}")
    checks = [*_monitoring(node, status), *(("warn", warning) for warning in warnings)]
    if status.disk and status.disk.warning:
        checks.insert(0, ("fail" if status.disk.state == "full" else "warn", status.disk.warning))
    for state, text in checks:
        yield Check(what=what, state=state, text=text)
    if not checks:
        working = ", ".join(source.name for source in status.sources or () if source.state == "working")
        text = (
            f"gridagent {status.version}, {status.attestation}, {plural(status.gpus, 'GPU')}, reads {working}"
        )
        yield Check(what=what, state="ok", text=text)


def _monitoring(node: Node, status: NodeStatus) -> Iterator[tuple[str, str]]:
    """Yield the state and text of each gap in a node's monitoring."""
    if why := unmonitored(node):
        yield "warn", why
    for source in status.sources or ():
        if source.state == "failed" and source.why not in why:
            yield "warn", f"source {source.name} does not work: {source.why}"
