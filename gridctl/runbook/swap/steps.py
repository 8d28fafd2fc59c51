"""The steps of the runbooks that start a new generation, and of `standby-add`. Pure."""

from collections.abc import Mapping, Sequence
from typing import Any

import msgspec
from msgspec.structs import replace

from gridagent.common.plural import plural
from gridagent.wire import (
    Cadence,
    ChairOffer,
    HandoverJoin,
    HandoverOpen,
    LaunchSpec,
    Member,
    Replication,
    SessionReport,
    Shadow,
    Specialise,
    Startup,
    plain,
)
from gridagent.wire.proof import STEPS_MIN, Prove
from gridctl.model.fleet import Node
from gridctl.model.plans import NOT_TAKEN, Call, Cost, Move, Step
from gridctl.model.policy import Policy
from gridctl.runbook import attestation, checkpointing, replication, skipping
from gridctl.runbook.engine.calls import ENDING, LEFT, to_session, with_fan_out
from gridctl.runbook.engine.proofs import PROVE_STEP
from gridctl.runbook.engine.references import (
    RankOverrides,
    key_sessions,
    launch_reference,
    members_reference,
    result_reference,
)
from gridctl.runbook.swap.cost import WARMUP_STEPS, WARMUP_STEPS_STALLED
from gridctl.runbook.swap.deadlines import Deadlines
from gridctl.runbook.swap.fetching import fetch_steps
from gridctl.runbook.swap.owners import park_args
from gridctl.runbook.swap.selection import Selection, status_of

#: An operation of a rolled-back run may keep running on the node for this long.
BUSY_S = 90.0


class Steps:
    """The steps of one plan."""

    def __init__(
        self,
        selection: Selection,
        reports: Sequence[SessionReport],
        launches: Sequence[LaunchSpec],
        nodes: Mapping[str, Node],
        policy: Policy,
        handover: str,
        cost: Cost,
    ) -> None:
        self.selection = selection
        self.reports = reports
        self.launches = launches
        self.node = nodes[selection.request.node]
        self.nodes = nodes
        #: Indices of the moves whose spares must warm up first.
        self.parked = [index for index, spare in enumerate(selection.spares) if not spare.following]
        self.policy = policy
        self.handover = handover
        self.epoch = selection.job.epoch
        self.transport = cost.transfer.transport if cost.transfer else "tcp"
        self.deadlines = Deadlines(selection, reports, policy, cost)
        self.cutover = self.deadlines.cutover(handover)

    def all(self) -> list[Step]:
        """Return the steps in order."""
        selection, attest = self.selection, self.attest()
        steps = [self._preflight(), self.engage(), *attest, self._cordon(), *self._fetch()]
        if self.parked:
            steps += [*self.warm_up(), self._prove(), self._hot_standby()]
        if selection.traits.cutover:
            steps += [
                self._open(),
                self._join(),
                *([] if selection.standing else map(attestation.repeated, attest)),  # a stalled job waits
                self._cutover(),
                *self._replicate(),
                *self._checkpoint(),
                self._watch(),
                self._release(),
            ]
        return with_fan_out(
            [step for step in (*steps, self.end()) if step is not None], len(self.selection.members)
        )

    def attest(self) -> list[Step]:
        """Return the steps that check the spares' nodes, if the policy asks for that."""
        job, moves = self.selection.job.name, self.selection.moves
        return attestation.of_targets(job, self.handover, moves, self.nodes, self.policy)

    def warm_up(self) -> list[Step]:
        """Return the steps after which the parked spares have run the script as their ranks."""
        return [step for step in (self._startup(), self._reserve(), self._specialise()) if step]

    def prove_order(self, move: Move) -> Prove:
        """Return the command for a move's shadow steps."""
        steps, ttl_s = self.policy.proofs.steps, self.deadlines.proof_s
        return Prove(self.handover, self.selection.job.name, (move.source, move.target), steps, ttl_s)

    def _prove(self) -> Step | None:
        orders = [self.prove_order(move) for move in self.selection.to_parked if self.selection.proves]
        calls = [
            self._call(to, "handover.prove", plain(one), one.ttl_s) for one in orders for to in one.members
        ]
        return prove_step(PROVE_STEP, calls, verify="proved") if calls else None

    def _call(self, member: Member, kind: str, args: dict[str, Any], deadline_s: float = 30.0) -> Call:
        return to_session(member, kind, self.selection.job.name, args, deadline_s)

    def _preflight(self) -> Step | None:
        """Return None if no rank moves, or a dead rank's state is at its target and its donor's is unused."""
        moves = self.selection.moves
        if not moves or any(move.dead and move.source.state_from for move in moves):
            return None
        return Step(
            name="preflight",
            text="check with the ranks that the plan is still valid",
            calls=[self._call(move.source, "job.describe", {}, self.deadlines.describe_s) for move in moves],
            verify="reports-hold",
            deadline_s=self.deadlines.describe_s + 15.0,
        )

    def _run_ends(self) -> list[Call]:
        nodes = {member.node: member.url for member in self.selection.members}
        if not self.selection.request.assume_dead:
            nodes[self.node.name] = self.node.url  # it may have no process of the job any more
        return [
            Call(node=node, url=url, kind="run.end", deadline_s=15.0, tolerate=["node-unreachable"])
            for node, url in sorted(nodes.items())
        ]

    def engage(self) -> Step:
        """Return a step with only an inverse, which releases the nodes after everything else is undone."""
        return Step(name="engage", text="reserve the nodes for this run", inverse=self._run_ends())

    def _cordon(self) -> Step | None:
        """Return None if the node is already cordoned (not ours to lift), unreachable, or not vacated."""
        name, url = self.node.name, self.node.url
        request = self.selection.request
        if status_of(self.node).cordoned or request.devices or request.assume_dead:
            return None
        if not request.traits.vacates:
            return None
        reason = f"gridctl handover {self.handover}"
        return Step(
            name="cordon",
            text=f"cordon {name}: no new ranks are placed on it; it stays cordoned after the swap",
            calls=[Call(node=name, url=url, kind="node.cordon", args={"reason": reason}, deadline_s=BUSY_S)],
            verify="cordoned",
            inverse=[Call(node=name, url=url, kind="node.uncordon", deadline_s=15.0)],
            deadline_s=BUSY_S + 15.0,
        )

    def _startup(self) -> Step | None:
        """Return the step that sends start-up recordings; None if there are none. The spares stay parked."""
        calls = []
        for move in (self.selection.moves[at] for at in self.parked if self.reports[at].startup_bytes):
            order = Startup(self.handover, self.selection.job.name, (move.source, move.target))
            calls += [self._call(member, "handover.startup", plain(order)) for member in order.members]
        text = "send each spare the results of its rank's start-up collectives, process to process"
        return Step(name="startup", text=text, calls=calls, deadline_s=45.0, hasty=True) if calls else None

    def _reserve(self) -> Step:
        """Return a step with only an inverse: park a spare for each one that undoing `specialise` ended."""
        return Step(
            name="reserve",
            text=f"take {plural(len(self.parked), 'spare')} out of the pool",
            inverse=[
                Call(
                    node=move.target.node,
                    url=move.target.url,
                    kind="spare.park",
                    args=park_args(spare.gpus, spare.owner),
                    deadline_s=60.0,
                    undoes=["specialise", index],
                )
                for index, (spare, move) in enumerate(
                    (self.selection.spares[at], self.selection.moves[at]) for at in self.parked
                )
                if not spare.seat.managed
            ],
        )

    def _specialise(self) -> Step:
        calls, inverse = [], []
        for at, launch in zip(self.parked, self.launches, strict=True):
            move, report = self.selection.moves[at], self.reports[at]
            order = plain(
                Specialise(
                    handover=self.handover,
                    launch=launch,
                    epoch=self.epoch,
                    step=report.step,
                    warmup_steps=WARMUP_STEPS_STALLED if self.selection.standing else WARMUP_STEPS,
                    buckets=report.buckets,
                    groups=self.selection.rank(move).protection.late_groups if move.dead else report.groups,
                    groups_made=report.groups_made,
                    gpu_by_local_rank=bool((gpu := self.selection.rank(move).seat.gpu) and gpu.by_local_rank),
                )
            )
            order["launch"] = launch_of(self.selection, move, launch)
            calls.append(self._call(move.target, "handover.specialise", order, self.deadlines.warm_s))
            ended = {"handover": self.handover, "reason": f"handover {self.handover} ended"}
            retire = self._call(move.target, "handover.retire", ended)
            inverse.append(msgspec.structs.replace(retire, tolerate=[*ENDING, NOT_TAKEN]))
        ranks = ", ".join(str(self.selection.moves[at].rank) for at in self.parked)
        return Step(
            name="specialise",
            text=f"warm up: run the script as rank {ranks} with fake process groups",
            calls=calls,
            verify="warm",
            inverse=inverse,
            deadline_s=self.deadlines.warm_s + 15.0,
            hasty=True,
        )

    def _hot_standby(self) -> Step | None:
        """Return the step that syncs hot standbys. Undoing `specialise` ends them; their ranks train on."""
        calls, ttl_s = [], self.deadlines.standby_s
        standby = self.selection.traits.adds_standby
        for move in (self.selection.moves[at] for at in self.parked):
            if move.source.state_from == "shadow":
                order = Shadow(
                    self.handover,
                    self.selection.job.name,
                    (move.source, move.target),
                    standby,
                    ttl_s,
                    self.transport,
                )
                calls += [
                    self._call(member, "handover.shadow", plain(order), ttl_s) for member in order.members
                ]
        text = "copy the state between steps and sync it with each step's gradients; training continues"
        return (
            Step(name="shadow", verify="hot", text=text, calls=calls, deadline_s=ttl_s + 15.0, hasty=True)
            if calls
            else None
        )

    def _fetch(self) -> list[Step]:
        """Return the steps that load each rank's snapshot into memory on the node that will host the rank."""
        back = self.selection.way.back
        if not back:
            return []
        deadline_s = min(3000.0, 30.0 + 8 * self.deadlines.move_s)
        readers = [(member, back[member.rank]) for member in self._new_members()]
        readers += [(member, back[member.adopts]) for member in self._new_members() if member.adopts >= 0]
        readers = [(member, copy) for member, copy in readers if not copy.is_held]
        return fetch_steps(self.selection.job, readers, self.nodes, deadline_s)

    def _replicate(self) -> list[Step]:
        """Reconfigure replication: buddies change with the nodes, and a new process knows of none."""
        job, back = self.selection.job, self.selection.way.back
        if not (settings := job.slot_order) or not (self._changes_nodes() or back):
            return []
        if back:
            settings = replace(
                settings, rewinds=[*settings.rewinds, [job.epoch, self.selection.way.snapshot.step]]
            )
        members = self._new_members()
        unattested = {m.node for m in members if attestation.is_barred(self.nodes[m.node], self.policy)}
        return replication.steps(job, members, self.nodes, settings, unattested)

    def _checkpoint(self) -> list[Step]:
        """Reconfigure checkpointing, for the same reason as `_replicate`."""
        job, back = self.selection.job, self.selection.way.back
        if not (settings := job.checkpointing) or not (self._changes_nodes() or back):
            return []
        if back:
            settings = replace(
                settings, rewinds=[*settings.rewinds, (0, job.epoch, self.selection.way.snapshot.step)]
            )
        return checkpointing.steps(
            job.name, self._new_members(), self.nodes, settings, strict=False, tenant=job.tenant
        )

    def _changes_nodes(self) -> bool:
        return bool(self.selection.moves) or self.selection.request.shrink

    def _new_members(self) -> list[Member]:
        return [member for member in self.selection.members if member.role != "source"]

    def _open(self) -> Step:
        coordinator = self.selection.chair
        order = HandoverOpen(
            handover=self.handover,
            job=self.selection.job.name,
            epoch_from=self.epoch,
            epoch_to=self.epoch + 1,
            members=self.selection.members,
            ttl_s=self._ttl_s(),
            keyed=True,
        )
        return Step(
            name="open",
            text=f"rank {coordinator.rank} on {coordinator.node} coordinates"
            " and hosts the new generation's store",
            calls=[self._call(coordinator, "handover.open", plain(order))],
            inverse=[
                msgspec.structs.replace(
                    self._call(
                        member, "handover.abort", {"handover": self.handover, "reason": "run rolled back"}
                    ),
                    tolerate=[
                        *ENDING,
                        "busy",
                    ],  # another run has the node, so this one has prepared nothing there
                )
                for member in self.selection.processes
            ],
            deadline_s=45.0,
        )

    def _join(self) -> Step:
        selection = self.selection
        short = {rank.session for rank in selection.job.ranks}
        short -= key_sessions(selection.members, selection.chair)
        calls = []
        skips = self._skips()  # once, because it reads every rank
        slots = Replication(job_order.series, Cadence()) if (job_order := selection.job.slot_order) else None
        for member in selection.processes:
            order = plain(
                HandoverJoin(
                    handover=self.handover,
                    job=selection.job.name,
                    epoch_from=self.epoch,
                    epoch_to=self.epoch + 1,
                    me=member,
                    chair=selection.chair,
                    members=[],
                    store=ChairOffer(store_host="", store_port=0, nonce=""),
                    transport=self.transport,
                    standing=selection.standing,
                    back_to=back.snapshot if (back := selection.way.back.get(member.rank)) else None,
                    adopts_from=dead.snapshot if (dead := selection.way.back.get(member.adopts)) else None,
                    slots=slots if member.role == "target" else None,
                    ttl_s=self._ttl_s(),
                    arm_deadline_s=self.cutover.arm_deadline_s,
                    cut_deadline_s=self.cutover.cut_deadline_s,
                    resume_deadline_s=self.cutover.resume_deadline_s,
                    join_deadline_s=self.deadlines.join_s,
                    skips=skips,
                )
            )
            order["members"] = members_reference(short=member.session in short)
            order["store"] = result_reference("open")
            calls.append(self._call(member, "handover.join", order, self.deadlines.join_s))
        return Step(
            name="join",
            text="all members connect to the coordinator and build the new generation's groups; "
            + ("they load the stored state" if selection.standing else "training continues"),
            calls=calls,
            verify="joined",
            deadline_s=self.deadlines.join_s + 15.0,
            hasty=True,
        )

    def _cutover(self) -> Step:
        how = "move the state" if self.selection.standing else "stop at one boundary, move the state"
        if self.selection.way.back:
            how = f"stop, roll all ranks back to step {self.selection.way.snapshot.step}"
        return Step(
            name="cut",
            text=f"arm, {how}, verify, commit: generation {self.epoch + 1}",
            calls=[
                self._call(
                    self.selection.chair, "handover.cut", plain(self.cutover), self.deadlines.cutover_s
                )
            ],
            precheck="" if self.selection.standing else "all-training",  # the join saw all ranks blocked
            verify="committed",
            deadline_s=self.deadlines.cutover_s + 15.0,
            commits=True,
        )

    def _skips(self) -> list[int] | None:
        selection = self.selection
        if selection.way.back and selection.request.skips is not None:
            return skipping.skips_after(selection.request, selection.job.skips, selection.way.snapshot.step)
        return selection.job.skips or None

    def _watch(self) -> Step | None:
        """Return None if the loss is expected to go wrong again, which must not hold the run."""
        if self.selection.request.before_step >= 0:
            return None
        steps = self.policy.watch_steps
        return Step(
            name="watch",
            text=f"compare the next {plural(steps, 'step')} with the last {self.policy.band_steps}",
            watch_steps=steps,
            deadline_s=self.deadlines.watch_s,
        )

    def _release(self) -> Step | None:
        """Return the step that ends the ranks' old processes; None if none is left."""
        holders = [
            Member(role="source", rank=move.rank, node=move.origin, url=move.origin_url, session=move.holder)
            for move in self.selection.moves
            if move.holder
        ]
        if not holders:
            return None
        return Step(
            name="release",
            text=f"stop {plural(len(holders), 'frozen process', 'frozen processes')} on the old node",
            calls=[
                msgspec.structs.replace(
                    self._call(holder, "handover.release", {"handover": self.handover}), tolerate=LEFT
                )
                for holder in holders
            ],
            verify="released",
            deadline_s=60.0,
        )

    def end(self) -> Step:
        return Step(name="end", text="release the nodes", calls=self._run_ends(), deadline_s=30.0)

    def _ttl_s(self) -> float:
        """Return the lifetime of prepared state, which must outlast the join and the whole cutover."""
        return max(120.0, self.deadlines.join_s + self.deadlines.cutover_s + 60.0)


def prove_step(name: str, calls: list[Call], verify: str = "") -> Step:
    """Return the step of these calls to `handover.prove`."""
    text = (
        f"a spare computes {plural(calls[0].args.get('steps', STEPS_MIN), 'step')} of the rank again;"
        " training continues"
    )
    return Step(
        name=name, text=text, calls=calls, verify=verify, deadline_s=calls[0].deadline_s + 15.0, hasty=True
    )


def launch_of(selection: Selection, move: Move, spec: LaunchSpec) -> dict[str, Any]:
    """Return a reference to the rank's launch spec: its own, or else its donor's, adapted."""
    if spec.rank == move.rank:
        return launch_reference(move.origin, spec)
    there = sorted(rank.rank for rank in selection.job.ranks if rank.node == move.origin)
    local_rank = there.index(move.rank) if move.rank in there else spec.local_rank  # it is absent
    other = RankOverrides(rank=move.rank, local_rank=local_rank, gpus=move.gpus)
    return launch_reference(selection.donor(move).node, spec, other)
