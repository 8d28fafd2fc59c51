"""The agreement of quorum steps under seeded faults. support/protocol/replicas.py has the invariants."""

from collections import Counter

import pytest

from gridagent.train.quorum.agreement import Agreement
from support.marks import in_full
from support.protocol.replicas import Replicas


def disturbed(seed, kind=Agreement):
    world = Replicas(seed, kind)
    for _ in range(30):
        world.run(world.random.choice((3, 10, 40, 250)))
        world.disturb()
    world.heal()
    return world


def train(world, processes, steps=3):
    goal = len(world.steps) + steps
    world.run_until(lambda: all(process.learned >= goal for process in processes))


@pytest.mark.parametrize("seeds", [range(25), *in_full(range(25, 1000))], ids=str)
def test_replicas_agree_under_any_faults_and_all_train_after_them(seeds):
    seen = Counter()
    for seed in seeds:
        print("seed", seed)
        world = disturbed(seed)
        train(world, world.alive)
        seen += world.seen
    assert seen.keys() == {"later leaders", "late gradients", "replacements"}


@pytest.mark.parametrize("seeds", [range(20), *in_full(range(20, 300))], ids=str)
def test_only_a_side_with_a_quorum_trains(seeds):
    for seed in seeds:
        print("seed", seed)
        world = Replicas(seed)
        train(world, world.alive)
        world.run(world.random.randrange(50))
        few = world.random.sample(world.alive, world.random.randint(1, len(world.alive) // 2))
        many = [process for process in world.alive if process not in few]
        world.split(few)
        in_flight = len(world.steps)
        world.run(600)
        if len(many) >= world.rules.needed:
            train(world, many)
        else:
            few += many
        assert max(process.learned for process in few) <= in_flight
        world.heal()
        train(world, world.alive)


class VotesAtOnce(Agreement):
    def advance(self, now_s):
        self.voting = True
        return super().advance(now_s)


class ForgetsWhatWasApplied(Agreement):
    def _is_usable(self, part):
        return part.step >= self.open_step - self.rules.staleness_steps


class CommitsAlone(Agreement):
    def _propose(self, step):
        super()._propose(step)
        self._commit(self.slot, 0.0)


@pytest.mark.parametrize("broken", [ForgetsWhatWasApplied, *in_full(CommitsAlone, VotesAtOnce)])
def test_the_model_finds_a_broken_rule(broken):
    with pytest.raises(AssertionError, match=r"disagree|applied twice"):
        list(map(disturbed, range(1000), [broken] * 1000))


@pytest.mark.parametrize("seeds", [range(15), *in_full(range(15, 400))], ids=str)
def test_a_quorum_that_hears_each_other_trains_whatever_the_other_links_do(seeds):
    for seed in seeds:
        print("seed", seed)
        world = Replicas(seed)
        train(world, world.alive)
        quorum = world.random.sample(world.alive, world.rules.needed)
        others = [link for link in world.links if not set(link) <= set(quorum)]
        world.silent = {link for link in others if world.random.random() < 0.4}
        world.run_until(lambda world=world: len(world.steps) > 15)
