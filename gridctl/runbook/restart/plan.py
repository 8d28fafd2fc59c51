"""The steps and checks of a restart. Pure."""

from collections.abc import Collection, Iterator, Mapping
from typing import Any

from msgspec.structs import replace

from gridagent.common.plural import plural
from gridagent.job.evidence import blocked_after_s
from gridagent.job.timeouts import FENCE_S, KILL_GRACE_S, SHORT_KILL_GRACE_S
from gridagent.wire import Blocker, LaunchSpec, Member, plain
from gridagent.wire.levels import Lowering
from gridagent.wire.preemption import Preempt
from gridagent.wire.rulings import Evidence
from gridagent.wire.runner import AwaitCheckpoint, Roster, Stop, runner_of
from gridctl.model.fleet import ACTIVE_STATES, Job, Node, Spare, join_names, state_of
from gridctl.model.plans import Call, Cost, Move, Plan, Request, Step
from gridctl.model.policy import Policy
from gridctl.model.recovery.launches import Launch, Runner
from gridctl.model.recovery.sizes import Resize
from gridctl.model.runbooks import RESTART
from gridctl.runbook import skipping
from gridctl.runbook.engine import preconditions
from gridctl.runbook.engine.calls import GONE, LEFT, to_node, to_session, with_fan_out
from gridctl.runbook.engine.checks import Check, Context, Problem
from gridctl.runbook.engine.gates import with_digest
from gridctl.runbook.engine.references import launch_reference, result_reference
from gridctl.runbook.restart import resizing
from gridctl.runbook.restart.giving_up import GIVES_UP_TRAINING
from gridctl.runbook.restart.lost_work import Resume
from gridctl.runbook.restart.placement import Placement
from gridctl.runbook.restart.rosters import Ring, as_peer, is_fenced, on_clock_of
from gridctl.runbook.swap import preflight
from gridctl.runbook.swap.launchers import must_stay_up
from gridctl.runbook.swap.selection import refuse_if_fatal

_UNVERIFIED = "later losses are those of an undisturbed run only if the script resumes exactly"
#: To end a process with a large GPU, and to outwait a rank that is cut off.
_STOP_S = 35.0 + FENCE_S
#: The runners of failed ranks wait ten minutes for their restart.
_GRACE_S_MAX = 480.0
#: How long a save that has begun may take.
_SAVE_S = 1800.0
#: Ranks that have saved train on after this long, if the restart is called off.
_PAUSE_S = 20.0


class Restart:
    """One plan's parts. `stalled`: the job has failed. `counts`: it is one of --max-restarts.

    `skips` are the steps that the job skips so far, and `lowering` its last step down to a lower level.
    `evidence` is given if the job's progress would still call the restart off.
    `gone` are the nodes whose launchers have exited, or no longer write to the job's folder.
    """

    def __init__(
        self,
        request: Request,
        launch: Launch,
        job: Job | None,
        placement: Placement,
        resume: Resume,
        nodes: Mapping[str, Node],
        skips: list[int],
        *,
        stalled: bool,
        counts: bool,
        lowering: Lowering | None = None,
        evidence: Evidence | None = None,
        gone: Collection[str] = (),
    ) -> None:
        self._request, self._launch, self._placement, self._resume = request, launch, placement, resume
        self._nodes, self._stalled, self._counts = nodes, stalled, counts
        self._job, self._skips = job, skips
        self._lowering = lowering
        self._evidence = evidence
        self._gone = gone
        self._resize = None
        if placement.world_size != launch.world_size:
            self._resize = Resize(ranks_from=launch.world_size, ranks_to=placement.world_size)
        self._runners = {
            runner.of.id: self._member("survivor", runner.of.rank, runner) for runner in launch.answering
        }
        #: Rank -> its runner, which for a spare is yet to start.
        self._ranks = {rank: self._runners[runner.of.id] for rank, runner in placement.runners.items()}
        self._ranks |= {
            rank: self._spare(rank, s, runner_of(s.session)) for rank, s in placement.spares.items()
        }
        self._everyone = list(
            {m.session: m for m in (self._ranks[0], *self._runners.values(), *self._ranks.values())}.values()
        )
        self._silent = [r for r in launch.holders.values() if not (r.answers or r.of.gone or r.is_ending)]
        watched = {r.of.process for r in launch.runners if not (r.of.gone or r.is_ending)}
        #: Ranks whose runner has died or takes no more orders, or that moved to a spare too old to have one.
        self._strays = [
            Member("survivor", rank.rank, rank.node, nodes[rank.node].url, rank.session)
            for rank in (job.ranks if job else ())
            if rank.state in ACTIVE_STATES and not rank.protection.sessionless and rank.session not in watched
        ]

    def plan(
        self, spec: tuple[str, LaunchSpec] | None, policy: Policy, ids: tuple[str, str], now_unix_s: float
    ) -> Plan:
        """Return the digested plan. `spec`: a node and a launch spec there, if spares are used.

        `ids` is (plan, incident). Raises `Refused`.
        """
        request, moves = self._request, list(self._moves())
        spares = [self._spare(rank, spare, spare.session) for rank, spare in self._placement.spares.items()]
        members = [*self._runners.values(), *self._strays, *spares]
        for name in sorted({member.node for member in members}):
            refuse_if_fatal(list(preflight.node_blockers(self._nodes[name], self._launch.job, policy)))
        conversion = self._convert()
        engaged = {member.node for member in members}
        engaged |= {call.node for step in conversion for call in step.calls}
        ends = [
            Call(node=name, url=self._nodes[name].url, kind="run.end", deadline_s=15.0, tolerate=LEFT)
            for name in sorted(engaged)
        ]
        steps = [
            Step(name="engage", text="reserve the nodes for this run", inverse=ends),
            *self._cordon(),
            *self._await_checkpoint(),
            *conversion,
            *self._enlist(spec),
            *self._save(ids[0]),
            self._stop(),
            self._start(),
            Step(name="end", text="release the nodes", calls=ends, deadline_s=30.0),
        ]
        cost = Cost(
            steps_lost=self._resume.steps_lost,
            pause_s=0.0,
            preparation_s=self._resume.wait_s,
            state_bytes=0,
            basis=f"work lost: {self._resume.text}",
        )
        plan = Plan(
            id=ids[0],
            runbook=RESTART,
            request=request,
            incident=ids[1],
            who=request.who,
            node=request.node or next((move.origin for move in moves if move.origin), self._ranks[0].node),
            job=self._launch.job,
            devices=request.devices,
            created_unix_s=now_unix_s,
            expires_unix_s=now_unix_s + policy.plan_expiry_s,
            steps=with_fan_out(steps, len(members)),
            relied_on=self._facts(members),
            moves=moves,
            members=members,
            cost=cost,
            unverified=[] if self._resize else [_UNVERIFIED],
            standing=self._stalled,
            resize=self._resize,
            blockers=list(self._blockers()),
            notes=list(self._notes(spec)),
        )
        return with_digest(plan)

    def _facts(self, members: list[Member]) -> dict[str, str]:
        """An idle runner that gets no rank may leave before the plan is applied."""
        facts = preconditions.member_facts(members, self._nodes)
        for member in self._runners.values():
            if member.rank < 0 and member not in self._ranks.values():
                facts.pop(preconditions.member_key(member), None)
        return facts

    def _member(self, role: str, rank: int, runner: Runner) -> Member:
        return Member(role, rank, runner.node.name, runner.node.url, runner.of.id)

    def _spare(self, rank: int, spare: Spare, session: str) -> Member:
        return Member("target", rank, spare.node, self._nodes[spare.node].url, session)

    def _call(
        self, member: Member, kind: str, args: dict[str, Any], deadline_s: float, tolerate: list[str]
    ) -> Call:
        return to_session(member, kind, self._launch.job, args, deadline_s, tolerate)

    def _moves(self) -> Iterator[Move]:
        for rank, new in sorted(self._ranks.items()):
            old, spare = self._launch.holders.get(rank), self._placement.spares.get(rank)
            if old is None or old.of.id != new.session:
                source = self._member("source", rank, old) if old else Member("source", rank, "", "", "")
                target = Member("target", rank, new.node, new.url, spare.session if spare else new.session)
                yield Move(
                    rank=rank,
                    source=source,
                    target=target,
                    origin=source.node,
                    origin_url=source.url,
                    gpus=old.gpus if old else [],
                    allocation=old.of.seat.allocation if old else "",
                )

    def _cordon(self) -> Iterator[Step]:
        node = self._nodes.get(self._request.node)
        if node and state_of(node) == "ready" and not self._request.devices:
            reason = {"reason": f"gridctl restart of {self._launch.job}"}
            yield Step(
                name="cordon",
                text=f"cordon {node.name}: no new ranks are placed on it; it stays cordoned afterwards",
                calls=[to_node(node, "node.cordon", "", reason)],
                verify="cordoned",
                inverse=[to_node(node, "node.uncordon", "", {}, 15.0)],
            )

    def _await_checkpoint(self) -> Iterator[Step]:
        """Rank 0 sees any rank's files, if they share a file system; each rank sees what it has open."""
        if not (wait_s := self._resume.wait_s):
            return
        holders = [self._runners[r.of.id] for _, r in sorted(self._launch.holders.items()) if r.answers]
        orders = {
            "checkpoint": ("wait for the script's next checkpoint; training continues", wait_s),
            "saved": ("wait until all ranks have written it", _SAVE_S),
        }
        for name, (text, limit_s) in orders.items():
            begins = name == "checkpoint"
            calls = [
                self._call(
                    member,
                    "runner.checkpoint",
                    plain(
                        AwaitCheckpoint(
                            begins, limit_s if not begins or member is holders[0] else 0.0, begins
                        )
                    ),
                    limit_s + 15.0,
                    [],
                )
                for member in holders
            ]
            yield Step(name=name, text=text, calls=calls, deadline_s=limit_s + 30.0, hasty=True)

    def _save(self, name: str) -> Iterator[Step]:
        if not (self._resume.saves and self._job):
            return
        order = plain(Preempt("save", "the job is restarted", name, _SAVE_S, pause_s=_PAUSE_S))
        ranks = (
            Member("survivor", r.rank, r.node, self._nodes[r.node].url, r.session) for r in self._job.ranks
        )
        calls = [self._call(rank, "job.preempt", order, _SAVE_S + 15.0, []) for rank in ranks]
        text = "all ranks write a checkpoint at their next common step, and wait there"
        yield Step(name="save", text=text, calls=calls, deadline_s=_SAVE_S + 30.0, hasty=True)

    def _convert(self) -> list[Step]:
        conversion = self._resume.conversion
        return conversion.steps(self._job, self._nodes) if conversion and self._job else []

    def _enlist(self, spec: tuple[str, LaunchSpec] | None) -> Iterator[Step]:
        if spec and (spares := self._placement.spares):
            args = {"launch": launch_reference(*spec)}
            calls = [
                self._call(self._spare(rank, spare, spare.session), "spare.enlist", args, 30.0, [])
                for rank, spare in spares.items()
            ]
            text = f"take {plural(len(calls), 'spare')} out of the pool, until the job no longer needs them"
            yield Step(name="enlist", text=text, calls=calls, deadline_s=45.0, hasty=True)

    def _stop(self) -> Step:
        missed = {name for runner in self._launch.answering for name in runner.of.missing}
        silent = sorted(missed | {runner.node.name for runner in self._silent})
        order = Stop(self._launch.attempt + 1, silent, grace_s=self._grace_s(), evidence=self._evidence)
        seen = {runner.of.id: runner.of.activity for runner in self._launch.answering}
        deadline_s = _STOP_S + max(KILL_GRACE_S, order.grace_s)
        deadline_s += blocked_after_s(max(activity.rhythm_s for activity in seen.values()))

        def order_for(member: Member) -> Stop:
            together_unix_s = seen[member.session].together_unix_s if member.session in seen else 0.0
            return replace(order, master=member is self._everyone[0], together_unix_s=together_unix_s)

        calls = [
            self._call(
                member,
                "runner.stop",
                plain(order_for(member)),
                deadline_s,
                [] if member in self._ranks.values() else GONE,
            )
            for member in self._everyone
        ]
        calls += [self._call(member, "rank.kill", {"step": -1}, 15.0, GONE) for member in self._strays]
        text = f"end all ranks, with SIGKILL after {order.grace_s:g} s" if order.grace_s else "kill all ranks"
        if silent:
            text += f", and wait until those on {join_names(silent)} must have stopped themselves"
        return Step(name="stop", text=text, calls=calls, deadline_s=deadline_s + 15.0, commits=True)

    def _grace_s(self) -> float:
        if self._request.before_step >= 0:  # a handler would save the very state that is to be left behind
            return 0.0
        waits_for_us = self._resume.saves or (self._resume.wait_s and self._launch.saves_when_asked)
        given = (runner.of.grace_s for runner in self._launch.runners if runner.of.grace_s is not None)
        grace_s = min(max(given, default=KILL_GRACE_S), _GRACE_S_MAX)
        return min(grace_s, SHORT_KILL_GRACE_S) if waits_for_us else grace_s

    def _start(self) -> Step:
        launch, rank_of = self._launch, {member.session: rank for rank, member in self._ranks.items()}
        # A spare's runner has no address yet. The controller adds it to the rosters a moment later.
        ring = Ring(as_peer(runner) for _, runner in sorted(self._placement.runners.items()))
        origin = launch.origin
        calls = []
        for member in self._everyone:
            peers = ring.peers_of(member.node, member.session)
            roster = Roster(launch.id, member.node, launch.attempt + 1, launch.restarts + self._counts, peers)
            # A node that has just joined may soon be the only one that could know the job's checkpoints.
            roster = replace(roster, origin=on_clock_of(self._nodes[member.node], origin))
            if launch.sizes:
                roster = replace(roster, world_size=self._placement.world_size)
            order = {"roster": plain(roster), "rank": rank_of.get(member.session, -1)}
            order |= {"rendezvous": result_reference("stop"), "resume": self._resume.ours}
            if self._skips or self._request.skips is not None or self._request.before_step >= 0:
                order["skips"] = skipping.skips_after(self._request, self._skips, self._resume.step)
            if launch.sizes and launch.sizes.limits and launch.sizes.limits.first_batch:
                order["first_batch"] = plain(launch.sizes.limits.first_batch)
            if self._lowering:
                order["lowering"] = plain(self._lowering)
            if member.session in rank_of or member.session in self._runners:
                calls.append(self._call(member, "runner.start", order, 15.0, LEFT))
        text = (
            f"start all ranks as attempt {launch.attempt + 1}, with a new rendezvous on {self._ranks[0].node}"
        )
        return Step(name="start", text=text, calls=calls, verify="started", deadline_s=30.0)

    def _blockers(self) -> Iterator[Blocker]:
        yield from skipping.blockers(self._request, self._job, self._resume.step)
        if doubt := self._resume.doubt:
            yield Blocker("no-checkpoint", doubt, fatal=False)
        if why := self._resume.gives_up:
            yield Blocker(GIVES_UP_TRAINING, why, fatal=False)
        may_write = (r for r in self._silent if r.of.peers and r.node.name not in self._gone)
        if unfenced := {r.node.name for r in may_write if not is_fenced(r, self._runners)}:
            text = (
                f"ranks on {join_names(unfenced)} may not notice that they are replaced, and may still write"
            )
            yield Blocker("not-fenced", f"{text} a checkpoint: make sure that they are gone", fatal=False)

    def _notes(self, spec: tuple[str, LaunchSpec] | None) -> Iterator[str]:
        launch = self._launch
        if self._resize:
            yield from resizing.notes(launch, self._resize.ranks_to)
        if self._lowering and self._lowering.level != launch.allowed_level:
            yield f"the ranks start at the level {self._lowering.level}: {self._lowering.text}"
        if self._counts:
            yield f"restart {launch.restarts + 1} of the {launch.restarts_max} that --max-restarts allows"
        yield "the job pauses for as long as its script takes to start and to load its checkpoint"
        yield from self._placement.notes
        if spec:
            yield (
                "ranks on spares get the command line, folder and listed variables of the job, and otherwise"
                " the spare's environment; their output goes where the spare's does"
            )
        node = self._nodes.get(self._request.node)
        if node and node.status and (why := must_stay_up(node.status)):
            yield f"keep {node.name} up: {why}"


def _started(context: Context) -> Problem | None:
    """A runner that gets no rank may be gone: a proof's spare leaves once the job has failed."""
    answers = zip(context.step.calls, context.values, strict=True)
    calls = [call for call, value in answers if value is None and call.args["rank"] >= 0]
    if not calls:
        return None
    return Problem(
        "job-lost", f"a runner on {calls[0].node} did not start: `{context.plan.command}` tries again"
    )


def settled(context: Context, *, final: bool) -> Problem | None:
    """Fail the run whose ranks were not all stopped. Another restart can begin from any such state."""
    why = context.failure.text if context.failure else "a runner did not answer"
    return Problem("step-failed", f"{why}; some ranks may be stopped: `{context.plan.command}` tries again")


CHECKS: dict[str, Check] = {"started": _started}
