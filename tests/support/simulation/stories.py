"""Stories with a name. Each has once harmed a job, or falsified its history."""

import signal

from gridctl.control.incidents.unattended import TAKE_UP_S
from support.simulation import cues
from support.simulation.clock import CLOCK
from support.simulation.faults import PREEMPT, Faults
from support.simulation.job import Job
from support.simulation.script import LIVE, PLAIN, SESSION, SOCKETS, Script
from support.simulation.story import ENDLESS, Story, Strike

_LIVE = ("snapshot",)
_FROM_SLOTS = {"rungs": _LIVE, "says": ("goes back to slot",), "never_says": ("goes back to memory",)}
_NO_ROOM = ("has no room for this node",)
_FINISHED = ("ends: has finished",)
_PAGE = ("NEEDS YOU",)
_BLAME = ("times without progress",)
_EVALUATION = {80: (120.0, False)}


def _script(kind: str = PLAIN, **options) -> Script:
    usual = {"steps": ENDLESS, "step_s": 0.5, "start_s": 5.0, "save_every": 60, "world_size": 2}
    usual["timeout_s"] = None if kind == SOCKETS else 1800.0
    return Script(kind=kind, **usual | options)


def _one(name: str, after_s: float = 40, **options) -> Strike:
    def strike(_job: Job, faults: Faults) -> None:
        CLOCK.sleep(after_s)
        faults.begin(name, **options).join()

    return strike


def _cut_rank_0(job: Job, faults: Faults) -> None:
    CLOCK.sleep(40)
    faults.begin("cut_agent", length_s=200, machine=job.members()[0]).join()


def _preempt_after_loss(_job: Job, faults: Faults) -> None:
    CLOCK.sleep(40)
    faults.begin("lose_leader", is_silent=False)
    CLOCK.sleep(8)
    faults.begin(PREEMPT)


def _lose_nodes_during_restores(job: Job, faults: Faults) -> None:
    for _ in range(4):
        cues.saved(job)
        faults.begin("lose_leader", is_silent=False, delay_s=30).join()
    cues.saved(job)
    faults.begin("kill_rank")
    for _ in range(240):
        if any(rank.place == "load" for rank in job.world.training.living()):
            break
        CLOCK.sleep(0.5)
    faults.begin("kill_controller")


def _lose_spares_and_a_leader(job: Job, faults: Faults) -> None:
    for name in ("lose_spare", "lose_spare", "lose_node", "kill_controller"):
        cues.saved(job)
        faults.begin(name, **({} if name == "kill_controller" else {"delay_s": 20})).join()


def _lose_others_than_the_leader(job: Job, faults: Faults) -> None:
    for _ in range(5):
        cues.saved(job)
        faults.begin("lose_follower", delay_s=30).join()


def _preempt_after_losing_the_controller(_job: Job, faults: Faults) -> None:
    CLOCK.sleep(40)
    faults.begin("lose_leader", is_silent=True)
    CLOCK.sleep(2)
    faults.begin(PREEMPT)


def _behind_silent_agents(cut: str, fault: str) -> Strike:
    """So many silent nodes look like a blind controller, which must not give them up, nor wait for ever."""

    def strike(job: Job, faults: Faults) -> None:
        CLOCK.sleep(40)
        cuts = [faults.begin(cut, length_s=800, machine=machine) for machine in cues.followers(job)]
        CLOCK.sleep(30)
        faults.begin(fault)
        for one in cuts:
            one.join()

    return strike


def _kill_long_after_a_cut(job: Job, faults: Faults) -> None:
    """The job trains on while a node is silent, so that time is not lost."""
    CLOCK.sleep(40)
    follower = cues.followers(job)[0]
    cut = faults.begin("cut_control", length_s=130, machine=follower)
    CLOCK.sleep(100)
    faults.begin("kill_rank", machine=follower)
    cut.join()


def _cut_agent_in_pause(job: Job, faults: Faults) -> None:
    """No step shows that the silent node is sound, so it gets an incident."""
    CLOCK.sleep(60)
    follower = cues.followers(job)[0]
    faults.begin("cut_agent", length_s=40, machine=follower).join()


def _cut_in_pause(rank: int, fault: str = "cut_control", then: str = "") -> Strike:
    """Rank 0 evaluates for two minutes. The cut lasts longer, and `then` strikes the other node amid both."""

    def strike(job: Job, faults: Faults) -> None:
        ranks = sorted(job.world.training.living(), key=lambda one: one.rank)
        while ranks[0].place != "evaluate":
            CLOCK.sleep(0.2)
        cut = faults.begin(fault, length_s=200, machine=ranks[rank].machine)
        CLOCK.sleep(40)
        if then:
            faults.begin(then, machine=ranks[1 - rank].machine)
        cut.join()

    return strike


def _kill_in_export(job: Job, faults: Faults) -> None:
    """Only rank 0's neighbours ask it of their own accord."""
    while not (last := [rank for rank in job.world.training.living() if rank.place == "export"]):
        CLOCK.sleep(1.0)
    CLOCK.sleep(40)
    faults.begin("kill_rank", machine=last[0].machine).join()


def _replace_all_between_saves(job: Job, faults: Faults) -> None:
    """In the end no runner is left that was there when the newest checkpoint was written."""
    while not (job.world.training.writes or job.start_number > 1):
        CLOCK.sleep(5)
    for _ in range(4):
        CLOCK.sleep(40)
        faults.begin("lose_leader", is_silent=False, delay_s=30).join()


def _lose_last_founder_after_restart(job: Job, faults: Faults) -> None:
    """The only node that is left has joined just before, and its rank is still starting."""
    while not job.world.training.writes:
        CLOCK.sleep(5)
    CLOCK.sleep(40)
    faults.begin("lose_follower", is_silent=False, delay_s=20)
    cues.journaled(faults, "step end done")
    faults.begin("lose_leader", is_silent=False, delay_s=25).join()


def _cut_only_node(network_s: float) -> Strike:
    """Its folder is away for 100 s, and so its next save waits."""

    def strike(job: Job, faults: Faults) -> None:
        CLOCK.sleep(40)
        machine = job.world.training.living()[0].machine
        cut = faults.begin("cut_node", length_s=network_s, machine=machine)
        faults.begin("stall_mount", length_s=100, machine=machine).join()
        cut.join()

    return strike


def _take_only_node_for_lost(job: Job, faults: Faults) -> None:
    """Its network is back just as the spare takes over, but it trains on until it has its folder again."""
    CLOCK.sleep(100)
    machine = job.world.training.living()[0].machine
    stall = faults.begin("stall_mount", length_s=70, machine=machine)
    CLOCK.sleep(20)
    faults.begin("cut_control", length_s=19, machine=machine)
    stall.join()


def _leave_only_node_its_runners(job: Job, faults: Faults) -> None:
    """Its agent and its folder are away for minutes. Only the spare's runners can tell that it lives."""
    CLOCK.sleep(40)
    machine = job.world.training.living()[0].machine
    cut = faults.begin("cut_agent", length_s=300, machine=machine)
    faults.begin("stall_mount", length_s=300, machine=machine).join()
    cut.join()


def _stall_after_losing_spare(job: Job, faults: Faults) -> None:
    CLOCK.sleep(40)
    faults.begin("lose_spare", delay_s=1230)
    faults.begin("stall_mounts", length_s=1200).join()


def _fill_folder_in_restart(step: str, length_s: float) -> Strike:
    def strike(job: Job, faults: Faults) -> None:
        CLOCK.sleep(40)
        faults.begin("kill_rank")
        cues.journaled(faults, f"step {step} started")
        faults.begin("fill_folder", length_s=length_s).join()

    return strike


def _call_restart_off(job: Job, faults: Faults) -> None:
    """A stopped rank goes on just before the order to restart it, which only the spare then follows."""
    CLOCK.sleep(40)
    faults.begin("stop_rank")
    cues.journaled(faults, "step stop started")
    (controller,) = job.controllers()
    controller.send_signal(signal.SIGSTOP)
    for rank in job.world.training.living():
        rank.process.send_signal(signal.SIGCONT)
    CLOCK.sleep(3)
    controller.send_signal(signal.SIGCONT)
    CLOCK.sleep(700)
    faults.begin("lose_follower", is_silent=False).join()


def _lose_leading_spare_in_restart(job: Job, faults: Faults) -> None:
    """The restart has reached every rank, but its run cannot hear from the spare again."""
    CLOCK.sleep(40)
    faults.begin("kill_rank")
    cues.journaled(faults, "step start done")
    faults.begin("lose_leader").join()


def _fill_folder_while_resuming(job: Job, faults: Faults) -> None:
    while not job.world.training.writes:
        CLOCK.sleep(5)
    CLOCK.sleep(10)
    faults.begin("kill_rank")
    cues.journaled(faults, "checkpoint-restore committed")
    faults.begin("fill_folder", length_s=130).join()


def _kill_after_a_stall(job: Job, faults: Faults) -> None:
    """Only its saves show that the job gets on between the kills."""
    CLOCK.sleep(40)
    faults.begin("stall_mounts", length_s=20).join()
    for wait_s in (200, 10, 220):
        CLOCK.sleep(wait_s)
        last = max(job.world.training.living(), key=lambda rank: rank.rank, default=None)
        faults.begin("kill_rank", machine=last and last.machine)


def _leave_failed_node_behind(job: Job, faults: Faults) -> None:
    """Its rank has failed over the loss of a peer. It is cut off with that failure, and replaced."""
    cues.saved(job)
    cut = faults.begin("cut_control", length_s=40, machine=cues.node_of(job, 1))
    faults.begin("kill_rank", machine=cues.node_of(job, 0))
    cues.journaled(faults, "makes progress again")
    faults.begin("fill_folder", length_s=40).join()
    cut.join()


def _stall_job_beside_newcomers(job: Job, faults: Faults) -> None:
    """Enough nodes come for a second job. They watch the first one's heartbeats, when none can be written."""
    CLOCK.sleep(20)
    founders = job.members()
    stalls = [faults.begin("stall_mount", length_s=14, machine=one) for one in founders]
    CLOCK.sleep(0.1)
    for founder in founders:
        job.add_machine(founder.index)
    for stall in stalls:
        stall.join()


def _suspend_new_controller(_job: Job, faults: Faults) -> None:
    CLOCK.sleep(20)
    faults.begin("kill_controller")
    CLOCK.sleep(0.1)
    faults.begin("suspend_job", length_s=130).join()


def _suspend_while_cut_off(job: Job, faults: Faults) -> None:
    """The controller is then far behind, which must not put off its next poll of the silent node."""
    CLOCK.sleep(30)
    cut = faults.begin("cut_control", length_s=290, machine=cues.node_of(job, 1))
    CLOCK.sleep(30)
    faults.begin("suspend_job", length_s=240)
    cut.join()


def _preempt_in_reported_pause(_job: Job, faults: Faults) -> None:
    """The ranks outlive the signal, since they save only after their step."""
    cues.journaled(faults, "restarts it now")
    faults.begin(PREEMPT)


def _preempt_stopped_rank(_job: Job, faults: Faults) -> None:
    CLOCK.sleep(20)
    faults.begin("stop_rank").join()
    faults.begin(PREEMPT)


def _return_before_next_poll(rank: int) -> Strike:
    """The node is polled rarely by now, and is back just before a person would be due. -1 is a spare."""

    def strike(job: Job, faults: Faults) -> None:
        CLOCK.sleep(30)
        machine = cues.followers(job)[-1] if rank < 0 else cues.node_of(job, rank)
        faults.begin("cut_control", length_s=30, machine=machine)
        cues.journaled(faults, "cannot be reached")
        faults.begin("cut_control", length_s=TAKE_UP_S - 3, machine=machine).join()

    return strike


def _fail_in_turn(*names: str) -> Strike:
    """Each fault strikes just after the restart for the last, unless "train" is between. Nothing is saved."""

    def strike(job: Job, faults: Faults) -> None:
        for name in names:
            if name == "train":
                cues.stepped(job, 80)
                continue
            faults.begin(name)
            cues.journaled(faults, "has all its ranks again")

    return strike


def _fill_folder_at(text: str) -> Strike:
    def strike(_job: Job, faults: Faults) -> None:
        CLOCK.sleep(20)
        faults.begin("kill_rank")
        cues.journaled(faults, text)
        faults.begin("fill_folder", length_s=10).join()

    return strike


def _kill_runner_in_export(job: Job, faults: Faults) -> None:
    cues.at_place(job, "export")
    CLOCK.sleep(10)
    faults.begin("kill_runner", machine=cues.node_of(job, 0)).join()


def _deadlock_after_live_recovery(job: Job, faults: Faults) -> None:
    """Between the two recoveries all ranks say that they train, although none has made a step."""
    CLOCK.sleep(40)
    faults.begin("kill_rank", machine=cues.node_of(job, 1)).join()
    faults.begin("deadlock").join()


def _lose_node_behind_checkpoint(job: Job, faults: Faults) -> None:
    """Its last snapshot has not reached its buddy, but its checkpoint of that step is whole."""
    cues.stepped(job, 3)
    CLOCK.sleep(job.world.training.script.step_s - 2)
    machine = cues.node_of(job, 1)
    faults.begin("cut_agent", length_s=4.5, machine=machine).join()
    CLOCK.sleep(10)
    faults.begin("lose_node", machine=machine, is_silent=False, delay_s=30).join()


def _fail_again_after_losing_node(job: Job, faults: Faults) -> None:
    """The lost node has an incident of its own, and the recovery from its loss never shows a step."""
    CLOCK.sleep(4)
    faults.begin("lose_node", machine=cues.node_of(job, 1), is_silent=False, delay_s=40)
    cues.journaled(faults, "has all its ranks again")
    CLOCK.sleep(7)
    faults.begin("kill_runner", machine=cues.node_of(job, 1)).join()


def _lose_all_ranks_behind_a_run(job: Job, faults: Faults) -> None:
    """A stalled folder holds up the run that has just recovered the job, while both ranks die."""
    CLOCK.sleep(40)
    faults.begin("kill_rank", machine=cues.node_of(job, 1))
    cues.journaled(faults, "step cut done")
    (follower,) = cues.followers(job)
    stall = faults.begin("stall_mount", length_s=60, machine=follower)
    for rank in (1, 0):
        faults.begin("kill_rank", machine=cues.node_of(job, rank))
        CLOCK.sleep(6)
    stall.join()


def _cut_off_in_watch_and_lose_leader(job: Job, faults: Faults) -> None:
    """The follower misses the end of its recovery's run. The next controller has never heard the survivor."""
    faults.begin("lose_leader", is_silent=False, delay_s=20).join()  # the spare, so that a rank's node leads
    CLOCK.sleep(40)
    (follower,) = (one.machine for one in job.world.training.living() if one.machine in cues.followers(job))
    faults.begin("kill_rank", machine=follower)
    cues.journaled(faults, "step watch started")
    faults.begin("cut_control", length_s=30, machine=follower).join()
    CLOCK.sleep(15)
    faults.begin("lose_leader", is_silent=True, delay_s=20).join()


def _cut_off_spare_before_its_start(job: Job, faults: Faults) -> None:
    """The next controller has never heard the lost node, so no runner that it knows has that rank."""
    faults.begin("lose_leader", is_silent=False, delay_s=20).join()  # the spare, so that a rank's node leads
    CLOCK.sleep(60)
    working = {one.machine for one in job.world.training.living()}
    (spare,) = (machine for machine in cues.followers(job) if machine not in working)
    faults.begin("lose_leader", is_silent=False, delay_s=120)
    cues.journaled(faults, "step stop done")
    faults.begin("cut_control", length_s=9, machine=spare).join()


def _nothing(_job: Job, _faults: Faults) -> None:
    """The script is the story."""


KNOWN = {
    "live-kill-in-long-steps": Story(
        _script(LIVE, step_s=40.0), 2, 0, _one("kill_rank", after_s=200), rungs=_LIVE
    ),
    "live-stop-in-long-steps": Story(
        _script(LIVE, step_s=25.0), 2, 0, _one("stop_rank", after_s=110), rungs=_LIVE
    ),
    "live-kill": Story(_script(LIVE), 2, 0, _one("kill_rank"), rungs=_LIVE),
    "live-stop": Story(_script(LIVE), 2, 0, _one("stop_rank"), rungs=_LIVE),
    "live-node-lost": Story(_script(LIVE), 2, 1, _one("lose_follower", is_silent=True), rungs=_LIVE),
    "live-kill-with-slots": Story(_script(LIVE, takes_slots=True), 2, 0, _one("kill_rank"), **_FROM_SLOTS),
    "live-node-lost-with-slots": Story(
        _script(LIVE, takes_slots=True), 2, 1, _one("lose_follower", is_silent=True), **_FROM_SLOTS
    ),
    "live-leader-lost": Story(
        _script(LIVE), 2, 0, _one("lose_leader", is_silent=False, delay_s=5), rungs=_LIVE
    ),
    "outside-evaluation": Story(_script(pauses={100: (130.0, False)}), 1, 0, _nothing, 250),
    "agent-cut": Story(_script(SOCKETS), 2, 0, _cut_rank_0),
    "agent-cut-with-spare": Story(_script(SOCKETS), 2, 1, _cut_rank_0),
    "quota": Story(_script(SOCKETS), 2, 0, _one("exceed_quota", length_s=40)),
    "thaw": Story(_script(reads_folder=True), 2, 0, _one("stall_mounts", length_s=120)),
    "preempted-after-loss": Story(_script(SOCKETS), 2, 1, _preempt_after_loss),
    "preempted-before-loss-is-seen": Story(_script(SOCKETS), 2, 0, _preempt_after_losing_the_controller),
    "spares-replaced": Story(_script(SESSION), 2, 1, _lose_spares_and_a_leader),
    "saves-and-fails": Story(
        _script(steps=60, keeps_one_file=True, resumes=False, last_status=1), 1, 0, _nothing, 1500
    ),
    "followers-lost-in-turn": Story(_script(SESSION), 2, 1, _lose_others_than_the_leader),
    "blocked-behind-silent-agents": Story(
        _script(world_size=4, timeout_s=900.0), 4, 1, _behind_silent_agents("cut_control", "hang_rank")
    ),
    "killed-behind-silent-agents": Story(
        _script(SESSION, world_size=4), 4, 1, _behind_silent_agents("cut_agent", "kill_rank")
    ),
    "killed-long-after-a-cut": Story(_script(SESSION), 2, 0, _kill_long_after_a_cut),
    "agent-cut-in-pause": Story(_script(pauses={80: (70.0, False)}), 2, 1, _cut_agent_in_pause, 300),
    "evaluator-cut-off": Story(_script(pauses=_EVALUATION), 2, 1, _cut_in_pause(0)),
    "waiter-cut-off": Story(_script(SESSION, pauses=_EVALUATION), 2, 1, _cut_in_pause(1)),
    "cut-off-without-torch": Story(_script(SOCKETS, pauses=_EVALUATION), 2, 1, _cut_in_pause(0)),
    "killed-beside-cut-off-evaluator": Story(
        _script(pauses={80: (65.0, False)}, save_every=81), 2, 1, _cut_in_pause(0, then="kill_rank")
    ),
    "killed-in-export": Story(_script(world_size=6, steps=60, export_s=100.0), 3, 1, _kill_in_export),
    "last-founder-lost": Story(_script(SESSION), 2, 0, _lose_last_founder_after_restart),
    "full-while-resuming": Story(_script(SESSION), 2, 0, _fill_folder_while_resuming),
    "restart-called-off": Story(
        _script(),
        2,
        1,
        _call_restart_off,
        says=("is not stopped: the job has made progress", "recovered without a person"),
        never_says=("gives up",),
    ),
    "leading-spare-lost": Story(_script(), 1, 1, _lose_leading_spare_in_restart, 400),
    "killed-after-a-stall": Story(
        _script(SOCKETS, step_s=25.0, start_s=60.0, save_every=4), 2, 0, _kill_after_a_stall
    ),
    "replaced-between-saves": Story(_script(SESSION, save_every=600), 1, 1, _replace_all_between_saves),
    "replaced-after-continuing": Story(
        _script(SESSION, save_every=600), 1, 1, _replace_all_between_saves, is_continued=True
    ),
    "only-node-lost": Story(_script(SESSION), 1, 1, _one("lose_follower")),
    "only-node-cut-off": Story(_script(), 1, 1, _cut_only_node(100)),
    "only-node-gets-folder-back": Story(_script(), 1, 1, _cut_only_node(250)),
    "only-node-waits-for-storage": Story(_script(), 1, 1, _stall_after_losing_spare),
    "only-node-taken-for-lost": Story(
        _script(SESSION, step_s=4.0, start_s=60.0, save_every=25), 1, 1, _take_only_node_for_lost
    ),
    "only-node-heard-by-spare": Story(_script(), 1, 1, _leave_only_node_its_runners),
    "full-before-restart": Story(_script(), 2, 0, _fill_folder_in_restart("engage", 1.5), 400),
    "full-after-restart": Story(_script(), 2, 0, _fill_folder_in_restart("end", 30), 400),
    "nodes-lost-in-turn": Story(_script(SESSION), 2, 1, _lose_nodes_during_restores),
    "left-behind-while-unprotected": Story(_script(), 2, 1, _leave_failed_node_behind, says=_FINISHED),
    "stalled-beside-newcomer": Story(_script(), 2, 0, _stall_job_beside_newcomers, says=_NO_ROOM),
    "suspended-with-new-controller": Story(
        _script(), 2, 0, _suspend_new_controller, never_says=("its controller does not answer",)
    ),
    "suspended-while-cut-off": Story(_script(), 2, 1, _suspend_while_cut_off, says=("answers again",)),
    "preempted-in-reported-pause": Story(
        _script(SESSION, pauses={60: (150.0, False)}, handles_sigterm=True), 2, 0, _preempt_in_reported_pause
    ),
    "preempted-with-stopped-rank": Story(_script(handles_sigterm=True), 2, 0, _preempt_stopped_rank),
    "back-before-next-poll": Story(_script(), 2, 1, _return_before_next_poll(1), never_says=_PAGE),
    "spare-back-before-next-poll": Story(_script(), 1, 2, _return_before_next_poll(-1), never_says=_PAGE),
    "only-runner-killed": Story(_script(world_size=1), 1, 0, _one("kill_runner"), rungs=("restart",)),
    "kills-and-errors-mixed": Story(
        _script(save_every=600),
        2,
        0,
        _fail_in_turn("kill_rank", "raise_error", "kill_rank"),
        never_says=_BLAME,
    ),
    "progress-hidden-by-kill": Story(
        _script(SESSION, save_every=600),
        2,
        0,
        _fail_in_turn("raise_error", "train", "kill_rank", "raise_error", "raise_error"),
        never_says=_BLAME,
    ),
    "full-while-closing": Story(
        _script(), 2, 0, _fill_folder_at("makes progress again"), says=("incident closed",)
    ),
    "runner-killed-in-export": Story(_script(steps=60, export_s=40.0), 2, 0, _kill_runner_in_export),
    "live-deadlock-after-recovery": Story(
        _script(LIVE, step_s=2.0, save_every=10), 2, 1, _deadlock_after_live_recovery
    ),
    "live-snapshot-behind-checkpoint": Story(
        _script(LIVE, step_s=25.0, start_s=15.0, save_every=1),
        2,
        1,
        _lose_node_behind_checkpoint,
        rungs=_LIVE,
    ),
    "live-all-die-behind-a-run": Story(_script(LIVE), 2, 0, _lose_all_ranks_behind_a_run),
    "live-node-misses-end-of-run": Story(
        _script(LIVE, step_s=2.0), 2, 1, _cut_off_in_watch_and_lose_leader, never_says=("no progress before",)
    ),
    "spare-misses-its-start": Story(
        _script(SESSION), 2, 1, _cut_off_spare_before_its_start, says=("a restart did not finish",)
    ),
    "live-failed-again-after-loss": Story(
        _script(LIVE, step_s=25.0, start_s=15.0, save_every=1), 2, 1, _fail_again_after_losing_node
    ),
}
