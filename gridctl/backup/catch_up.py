"""Make a restored home safe to start: the fleet has moved on since the backup, and its journal has not."""

import asyncio
import contextlib
import time
from collections.abc import Iterator, Mapping
from typing import Any

from msgspec.structs import replace

from gridagent.common.identity import Peer
from gridagent.common.journal import JournalError
from gridagent.common.plural import plural
from gridagent.wire import NodeStatus
from gridctl.backup.status import Summary
from gridctl.config.files import load_fleet, load_policy
from gridctl.errors import ConfigError
from gridctl.home import Home
from gridctl.journal.maintenance import quarantine_record
from gridctl.journal.state import JournalState
from gridctl.model.fleet import join_names
from gridctl.model.maintenance import ACTIVE
from gridctl.model.records import Audit, FreezeAudit, MaintenanceAudit, RelayAudit
from gridctl.ports.agents import AgentError, AgentRefused, Agents, HttpsTransport
from gridctl.runbook.engine.progress import ended_record
from gridctl.trust import Authority, IdentityError, TrustError, client_context, peer_of, revocations

_NODES_AT_ONCE = 128


def catch_up(home: Home, backup: Summary, who: str) -> list[str]:
    """Learn what the nodes know, end what was in progress, and freeze. Return notes for the operator."""
    notes: list[str] = []
    if (home.trust / "issuer.key").exists():
        try:
            notes += Authority(home.trust).tend()
        except TrustError as error:
            notes.append(str(error))
    statuses = asyncio.run(_ask_nodes(home, notes))
    try:
        state = JournalState(home, who)
    except JournalError:  # the keys matter more
        home.journal.rename(home.journal.with_suffix(".damaged"))
        notes.append(
            "the journal was damaged before the backup: it is in journal.damaged/, and a new one begins"
        )
        state = JournalState(home, who)
    with contextlib.closing(state):
        why = time.strftime("restored from a backup of %F %R UTC", time.gmtime(backup.t_unix_s))
        state.write(Audit(what="backup-restore", who=who, text=f"{why}: {backup.path}"))
        notes += _end_work(state, statuses, who, why)
        state.write(FreezeAudit(what="freeze", scope="fleet", who=who, reason=why))
    with contextlib.suppress(ConfigError):
        if store := load_policy(home).history.store:
            notes.append(
                f"the history in {store} may be ahead of this journal: see docs/deploy/availability.md"
            )
    start = "start the controller with its old --listen address"
    if backup.listen:
        start = f"run `gridctl controller start --listen {backup.listen}` (its old address)"
    return [
        *notes,
        "this home is frozen. Add newer nodes to fleet.toml and pin checkpoints that were pinned after the"
        f" backup; then {start}, and run `gridctl thaw`",
    ]


def _end_work(state: JournalState, statuses: Mapping[str, NodeStatus], who: str, why: str) -> Iterator[str]:
    """End all that a controller would take up again: it has probably been done since."""
    text = f"its outcome is unknown, because the home was {why}"
    for run in [state.run(name) for name in state.unfinished_runs()]:
        state.write(replace(ended_record(run, "failed", "outcome-unknown", text), who=who))
        yield f"run {run.id} was in progress and will not be resumed: check {run.node or run.job}"
    for name in [m.id for m in state.maintenance.maintenances.values() if m.state in ACTIVE]:
        audit = MaintenanceAudit(what="maintenance", id=name, who=who, state="ended", why=text)
        state.write(replace(audit, text=f"{name}: {text}"))
        yield f"maintenance {name} was ended: plan what is left of it again"
    for node, case in list(state.maintenance.cases.items()):
        if node in statuses and not (statuses[node].quarantined or statuses[node].cordon_owner):
            released = f"{node} is back in service, so its quarantine was ended"
            state.write(quarantine_record(case, "released", released, who))
            yield released
    for scope in [scope for scope, nodes in state.missed.items() if nodes]:  # an old thaw must not be sent
        state.write(RelayAudit(what="relayed", scope=scope, missed=[], refused=[]))
    if incidents := state.incidents.open():
        yield f"{plural(len(incidents), 'incident')} open at the time may be over: see `gridctl incidents`"
    if state.damage:
        yield "the journal was altered before the backup: see `gridctl journal verify`"


async def _ask_nodes(home: Home, notes: list[str]) -> dict[str, NodeStatus]:
    """Take over the nodes' revocations and renewed certificates, and return their statuses."""
    names = {node.url: node.name for node in load_fleet(home).node}
    statuses, failures = dict[str, NodeStatus](), dict[str, str]()
    peers, slots = set[Peer](), asyncio.Semaphore(_NODES_AT_ONCE)

    def check(url: str, tls: Any) -> None:
        try:
            peers.add(peer_of(tls, home.trust, node=names[url]))
        except IdentityError as error:
            raise AgentRefused("forbidden", str(error)) from None

    async def ask(url: str) -> int:
        async with slots, contextlib.AsyncExitStack() as cleanup:
            agents = Agents(HttpsTransport(context, check))
            cleanup.push_async_callback(agents.close)
            try:
                statuses[names[url]] = await agents.status(url)
                return revocations.merge(home.trust, await agents.get_crl(url))
            except (AgentError, IdentityError) as error:
                failures[names[url]] = str(error)
                return 0

    context = client_context(home.trust)
    if learnt := sum(await asyncio.gather(*map(ask, names))):
        notes.append(f"took over {plural(learnt, 'newer revocation')} from the nodes")
    revocations.make_revocable(home.trust, peers)
    if failures:
        notes.append(
            f"the revocation lists of {join_names(failures)} are unknown ({failures[min(failures)]})"
            + ("; revoke again whatever was revoked after the backup" if len(failures) == len(names) else "")
        )
    return statuses
