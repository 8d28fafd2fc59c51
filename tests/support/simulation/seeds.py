"""Stories that a seed makes up. They search for races that nobody knows yet."""

import random

from support.simulation.clock import CLOCK
from support.simulation.faults import HARMFUL, HARMLESS, PREEMPT, Faults
from support.simulation.job import Job
from support.simulation.script import LIVE, PLAIN, SESSION, SOCKETS, Script
from support.simulation.story import ENDLESS, Story, Strike

#: Faults begin within this share of a story, so that most jobs have settled at its end.
_FAULTS_SHARE = 0.75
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


def of_seed(seed: int, length_s: float) -> Story:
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
        steps=ENDLESS,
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


def _during_export(chance: random.Random) -> Strike:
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


def _repeating(chance: random.Random, length_s: float) -> Strike:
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
