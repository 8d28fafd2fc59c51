"""What happens to a job: a story that a seed makes up, or one of those that real jobs have met."""

import random
import signal
from collections.abc import Callable
from dataclasses import dataclass

from support.simulation.clock import CLOCK
from support.simulation.faults import HARMFUL, HARMLESS, PREEMPT, Faults
from support.simulation.job import Job
from support.simulation.machine import LOG, Machine
from support.simulation.script import LIVE, PLAIN, SESSION, SOCKETS, Script

HOUR_S = 3600.0
#: Faults begin within this share of a story, so that most jobs have settled at its end.
_FAULTS_SHARE = 0.75
_ENDLESS = 10**9
#: From this seed on, a story repeats a few faults.
_FIRST_REPEATING = 1_000_000
#: From this seed on, the job has been preempted before, and the story is that of its second start.
_FIRST_CONTINUED = 2_000_000
#: From this seed on, the faults come after the last step, while rank 0 exports the model.
_FIRST_EXPORTING = 3_000_000
#: From this seed on, the job has the level `live`.
_FIRST_LIVE = 4_000_000
#: A healthy pause stays this far below the job's timeout, or the half hour of a job without one.
_PAUSE_SHARE_MAX = 0.55
_LIVE = ("snapshot",)
_EVALUATION = {80: (120.0, False)}


@dataclass
class Story:
    """A job, and the function that strikes it once it trains."""

    script: Script
    nodes: int
    spares: int
    strike: Callable[[Job, Faults], None]
    length_s: float = HOUR_S
    is_continued: bool = False
    rungs: tuple[str, ...] | None = None  #: by which its faults must be recovered, in order


def of_seed(seed: int, length_s: float = HOUR_S) -> Story:
    """Make up a story. In a third of them nothing happens that would harm the job under torchrun.

    A shorter story has its faults closer together.
    """
    chance = random.Random(seed)
    nodes = chance.choice((1, 2, 2, 2, 3))
    kind = chance.choice((PLAIN, PLAIN, SOCKETS, SESSION, SESSION))
    step_s = chance.choice((1.0, 2.0, 2.0, 4.0, 25.0))
    script = Script(
        kind=kind,
        world_size=nodes * (2 if nodes == 1 or chance.random() < 0.1 else 1),
        steps=_ENDLESS,
        step_s=step_s,
        start_s=chance.choice((3.0, 15.0, 60.0)),
        save_every=max(1, round(chance.choice((30, 100)) / step_s)),
        timeout_s=None if kind == SOCKETS else chance.choice((600.0, 1800.0)),
        keeps_one_file=chance.random() < 0.3,
        reads_folder=chance.random() < 0.4,
        handles_sigterm=chance.random() < 0.2,
    )
    for _ in range(chance.choice((0, 0, 1, 3))):
        pause_s = chance.uniform(0.02, _PAUSE_SHARE_MAX) * min(script.timeout_s or 1800.0, length_s / 2)
        script.pauses[int(chance.uniform(0, 0.4 * length_s) / step_s)] = pause_s, chance.random() < 0.3
    names = HARMLESS if chance.random() < 1 / 3 else (*HARMLESS, *HARMFUL, *HARMFUL)
    is_preempted = chance.random() < 0.1

    def strike(job: Job, faults: Faults) -> None:
        until_s = CLOCK.now_s + _FAULTS_SHARE * length_s
        while not job.has_ended and (left_s := until_s - CLOCK.now_s) > 0:
            job.wait(min(left_s, chance.expovariate(14 / length_s)))
            for _ in range(chance.choice((1, 1, 2, 2, 3))):
                name = PREEMPT if is_preempted and chance.random() < 0.1 else chance.choice(names)
                job.has_been_harmed |= name not in HARMLESS
                if not job.has_ended:
                    faults.begin(name)
                if chance.random() < 0.5:
                    faults.wait_for_records(chance.randint(1, 25), 60.0)
                else:
                    CLOCK.sleep(chance.uniform(0, 25))

    spares = chance.choice((0, 1, 1))
    if seed >= _FIRST_LIVE:
        script.kind = LIVE
        script.timeout_s = script.timeout_s or 1800.0
        return Story(script, nodes, spares, strike, length_s)
    if seed >= _FIRST_EXPORTING:
        script.steps = max(3, int(60 / step_s))
        script.export_s = chance.uniform(30, 200)
        script.pauses = {}
        return Story(script, nodes, spares, _during_export(chance), length_s)
    if seed >= _FIRST_CONTINUED:
        return Story(script, nodes, spares, strike, length_s, is_continued=True)
    if seed >= _FIRST_REPEATING:
        return Story(script, nodes, 1, _repeating(chance, length_s), length_s)
    return Story(script, nodes, spares, strike, length_s)


def _during_export(chance: random.Random) -> Callable[[Job, Faults], None]:
    def strike(job: Job, faults: Faults) -> None:
        while not any(rank.place == "export" for rank in job.world.training.ranks):
            CLOCK.sleep(1.0)
        for _ in range(chance.choice((1, 1, 2))):
            CLOCK.sleep(chance.uniform(0, 20))
            name = chance.choice((*HARMLESS, *HARMFUL, "lose_node", "lose_leader", "evict_node"))
            job.has_been_harmed |= name not in HARMLESS
            if not job.has_ended:
                faults.begin(name)
        CLOCK.sleep(1.0)  # for the last fault to begin

    return strike


def _repeating(chance: random.Random, length_s: float) -> Callable[[Job, Faults], None]:
    """Strike with the same few faults again and again, each once the job is over the last.

    What builds up shows only so: in a mix, some fault soon replaces the controller, or ends the job.
    """
    names = [chance.choice((*HARMFUL, "lose_follower")), *chance.sample(HARMLESS, chance.randint(0, 1))]

    def strike(job: Job, faults: Faults) -> None:
        until_s = CLOCK.now_s + _FAULTS_SHARE * length_s
        training = job.world.training
        job.has_been_harmed = True
        while not job.has_ended and CLOCK.now_s < until_s:
            faults.begin(chance.choice(names)).join()
            CLOCK.sleep(5.0)
            writes = len(training.writes)
            while not job.has_ended and len(training.writes) < writes + 4 and CLOCK.now_s < until_s:
                job.wait(5.0)

    return strike


def _script(kind: str = PLAIN, **options) -> Script:
    usual = {"steps": _ENDLESS, "step_s": 0.5, "start_s": 5.0, "save_every": 60, "world_size": 2}
    return Script(kind=kind, timeout_s=None if kind == SOCKETS else 1800.0, **usual | options)


def _followers(job: Job) -> list[Machine]:
    leading = [process.machine for process in job.controllers()]
    return [machine for machine in job.members() if machine not in leading]


def _one(name: str, after_s: float = 40, **options) -> Callable[[Job, Faults], None]:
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
        CLOCK.sleep(200)
        faults.begin("lose_leader", is_silent=False, delay_s=30).join()
    CLOCK.sleep(200)
    faults.begin("kill_rank")
    for _ in range(240):
        if any(rank.place == "load" for rank in job.world.training.living()):
            break
        CLOCK.sleep(0.5)
    faults.begin("kill_controller")


def _lose_spares_and_a_leader(_job: Job, faults: Faults) -> None:
    for name in ("lose_spare", "lose_spare", "lose_node", "kill_controller"):
        CLOCK.sleep(200)
        faults.begin(name).join()


def _lose_others_than_the_leader(job: Job, faults: Faults) -> None:
    for _ in range(5):
        CLOCK.sleep(200)
        faults.begin("lose_follower", delay_s=30).join()


def _preempt_after_losing_the_controller(_job: Job, faults: Faults) -> None:
    CLOCK.sleep(40)
    faults.begin("lose_leader", is_silent=True)
    CLOCK.sleep(2)
    faults.begin(PREEMPT)


def _behind_silent_agents(cut: str, fault: str) -> Callable[[Job, Faults], None]:
    """So many silent nodes look like a blind controller, which must not give them up, nor wait for ever."""

    def strike(job: Job, faults: Faults) -> None:
        CLOCK.sleep(40)
        cuts = [faults.begin(cut, length_s=800, machine=machine) for machine in _followers(job)]
        CLOCK.sleep(30)
        faults.begin(fault)
        for one in cuts:
            one.join()

    return strike


def _kill_long_after_a_cut(job: Job, faults: Faults) -> None:
    """The job trains on while a node is silent, so that time is not lost."""
    CLOCK.sleep(40)
    follower = _followers(job)[0]
    cut = faults.begin("cut_control", length_s=130, machine=follower)
    CLOCK.sleep(100)
    faults.begin("kill_rank", machine=follower)
    cut.join()


def _cut_agent_in_pause(job: Job, faults: Faults) -> None:
    """No step shows that the silent node is sound, so it gets an incident."""
    CLOCK.sleep(60)
    follower = _followers(job)[0]
    faults.begin("cut_agent", length_s=40, machine=follower).join()


def _cut_in_pause(rank: int, fault: str = "cut_control", then: str = "") -> Callable[[Job, Faults], None]:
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
    while "journal: step end done" not in LOG.lines[-1]:
        faults.wait_for_records(1, 60.0)
    faults.begin("lose_leader", is_silent=False, delay_s=25).join()


def _cut_only_node(network_s: float) -> Callable[[Job, Faults], None]:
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
    faults.begin("lose_spare", delay_s=2000)
    faults.begin("stall_mounts", length_s=1200).join()


def _fill_folder_in_restart(step: str, length_s: float) -> Callable[[Job, Faults], None]:
    def strike(job: Job, faults: Faults) -> None:
        CLOCK.sleep(40)
        faults.begin("kill_rank")
        while f"journal: step {step} started" not in LOG.lines[-1]:
            faults.wait_for_records(1, 60.0)
        faults.begin("fill_folder", length_s=length_s).join()

    return strike


def _call_restart_off(job: Job, faults: Faults) -> None:
    """A stopped rank goes on just before the order to restart it, which only the spare then follows."""
    CLOCK.sleep(40)
    faults.begin("stop_rank")
    while "journal: step stop started" not in LOG.lines[-1]:
        faults.wait_for_records(1, 60.0)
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
    while "journal: step start done" not in LOG.lines[-1]:
        faults.wait_for_records(1, 60.0)
    faults.begin("lose_leader").join()


def _fill_folder_while_resuming(job: Job, faults: Faults) -> None:
    while not job.world.training.writes:
        CLOCK.sleep(5)
    CLOCK.sleep(10)
    faults.begin("kill_rank")
    while "checkpoint-restore committed" not in LOG.lines[-1]:
        faults.wait_for_records(1, 60.0)
    faults.begin("fill_folder", length_s=130).join()


def _kill_after_a_stall(job: Job, faults: Faults) -> None:
    """Only its saves show that the job gets on between the kills."""
    CLOCK.sleep(40)
    faults.begin("stall_mounts", length_s=20).join()
    for wait_s in (200, 10, 220):
        CLOCK.sleep(wait_s)
        last = max(job.world.training.living(), key=lambda rank: rank.rank, default=None)
        faults.begin("kill_rank", machine=last and last.machine)


def _nothing(_job: Job, _faults: Faults) -> None:
    """The script is the story."""


#: Each of these has once harmed a job, or falsified its history.
KNOWN = {
    "live-kill-in-long-steps": Story(
        _script(LIVE, step_s=40.0), 2, 0, _one("kill_rank", after_s=200), 600, rungs=_LIVE
    ),
    "live-stop-in-long-steps": Story(
        _script(LIVE, step_s=25.0), 2, 0, _one("stop_rank", after_s=110), 500, rungs=_LIVE
    ),
    "live-kill": Story(_script(LIVE), 2, 0, _one("kill_rank"), 200, rungs=_LIVE),
    "live-stop": Story(_script(LIVE), 2, 0, _one("stop_rank"), 300, rungs=_LIVE),
    "live-node-lost": Story(_script(LIVE), 2, 1, _one("lose_follower", is_silent=True), 300, rungs=_LIVE),
    "live-leader-lost": Story(
        _script(LIVE), 2, 0, _one("lose_leader", is_silent=False, delay_s=5), 300, rungs=_LIVE
    ),
    "outside-evaluation": Story(_script(pauses={100: (130.0, False)}), 1, 0, _nothing, 900),
    "agent-cut": Story(_script(SOCKETS), 2, 0, _cut_rank_0, 400),
    "agent-cut-with-spare": Story(_script(SOCKETS), 2, 1, _cut_rank_0, 400),
    "quota": Story(_script(SOCKETS), 2, 0, _one("exceed_quota", length_s=40), 300),
    "thaw": Story(_script(reads_folder=True), 2, 0, _one("stall_mounts", length_s=120), 400),
    "preempted-after-loss": Story(_script(SOCKETS), 2, 1, _preempt_after_loss, 300),
    "preempted-before-loss-is-seen": Story(_script(SOCKETS), 2, 0, _preempt_after_losing_the_controller, 300),
    "spares-replaced": Story(_script(SESSION), 2, 1, _lose_spares_and_a_leader, 1500),
    "saves-and-fails": Story(
        _script(steps=60, keeps_one_file=True, resumes=False, last_status=1), 1, 0, _nothing, 1500
    ),
    "followers-lost-in-turn": Story(_script(SESSION), 2, 1, _lose_others_than_the_leader, 1300),
    "blocked-behind-silent-agents": Story(
        _script(world_size=4), 4, 1, _behind_silent_agents("cut_control", "hang_rank"), 900
    ),
    "killed-behind-silent-agents": Story(
        _script(SESSION, world_size=4), 4, 1, _behind_silent_agents("cut_agent", "kill_rank"), 900
    ),
    "killed-long-after-a-cut": Story(_script(SESSION), 2, 0, _kill_long_after_a_cut, 400),
    "agent-cut-in-pause": Story(_script(pauses={80: (70.0, False)}), 2, 1, _cut_agent_in_pause, 400),
    "evaluator-cut-off": Story(_script(pauses=_EVALUATION), 2, 1, _cut_in_pause(0), 400),
    "waiter-cut-off": Story(_script(SESSION, pauses=_EVALUATION), 2, 1, _cut_in_pause(1), 400),
    "cut-off-without-torch": Story(_script(SOCKETS, pauses=_EVALUATION), 2, 1, _cut_in_pause(0), 400),
    "killed-beside-cut-off-evaluator": Story(
        _script(pauses={80: (65.0, False)}, save_every=81), 2, 1, _cut_in_pause(0, then="kill_rank"), 400
    ),
    "killed-in-export": Story(_script(world_size=6, steps=60, export_s=100.0), 3, 1, _kill_in_export, 400),
    "last-founder-lost": Story(_script(SESSION), 2, 0, _lose_last_founder_after_restart, 500),
    "full-while-resuming": Story(_script(SESSION), 2, 0, _fill_folder_while_resuming, 500),
    "restart-called-off": Story(_script(), 2, 1, _call_restart_off, 900),
    "leading-spare-lost": Story(_script(), 1, 1, _lose_leading_spare_in_restart, 600),
    "killed-after-a-stall": Story(
        _script(SOCKETS, step_s=25.0, start_s=60.0, save_every=4), 2, 0, _kill_after_a_stall, 800
    ),
    "replaced-between-saves": Story(_script(SESSION, save_every=600), 1, 1, _replace_all_between_saves, 700),
    "replaced-after-continuing": Story(
        _script(SESSION, save_every=600), 1, 1, _replace_all_between_saves, 700, is_continued=True
    ),
    "only-node-lost": Story(_script(SESSION), 1, 1, _one("lose_follower"), 400),
    "only-node-cut-off": Story(_script(), 1, 1, _cut_only_node(100), 400),
    "only-node-gets-folder-back": Story(_script(), 1, 1, _cut_only_node(250), 500),
    "only-node-waits-for-storage": Story(_script(), 1, 1, _stall_after_losing_spare, 1400),
    "only-node-taken-for-lost": Story(
        _script(SESSION, step_s=4.0, start_s=60.0, save_every=25), 1, 1, _take_only_node_for_lost, 500
    ),
    "only-node-heard-by-spare": Story(_script(), 1, 1, _leave_only_node_its_runners, 600),
    "full-before-restart": Story(_script(), 2, 0, _fill_folder_in_restart("engage", 1.5), 600),
    "full-after-restart": Story(_script(), 2, 0, _fill_folder_in_restart("end", 30), 600),
    "nodes-lost-in-turn": Story(_script(SESSION), 2, 1, _lose_nodes_during_restores, 1500),
}
