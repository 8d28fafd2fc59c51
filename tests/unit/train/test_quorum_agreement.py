"""The agreement of quorum steps under seeded faults. support/protocol/replicas.py has the invariants."""

from collections import Counter

import pytest

from gridagent.train.quorum.agreement import QuorumAgreement, Rules
from support.marks import in_full, in_rotation
from support.protocol.replicas import Replicas, combine


def disturbed(seed, kind=QuorumAgreement):
    world = Replicas(seed, kind)
    for _ in range(30):
        world.run(world.random.choice((3, 10, 40, 250)))
        world.disturb()
    world.heal()
    return world


def train(world, processes, steps=3):
    goal = len(world.steps) + steps
    world.run_until(lambda: all(process.learned >= goal for process in processes))


@pytest.mark.parametrize("seeds", [range(25), *in_rotation(range(25, 1000))], ids=str)
def test_replicas_agree_under_any_faults_and_all_train_after_them(seeds):
    seen = Counter()
    for seed in seeds:
        print("seed", seed)
        world = disturbed(seed)
        train(world, world.alive)
        seen += world.seen
    assert seen.keys() == {"later leaders", "late gradients", "replacements"}


@pytest.mark.parametrize("seeds", [range(20), *in_rotation(range(20, 300))], ids=str)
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


class VotesAtOnce(QuorumAgreement):
    def advance(self, now_s):
        self.voting = True
        return super().advance(now_s)


class ForgetsWhatWasApplied(QuorumAgreement):
    def _is_usable(self, part):
        return part.step >= self.open_step - self.rules.staleness_steps


class CommitsAlone(QuorumAgreement):
    def _propose(self, step):
        super()._propose(step)
        self._commit(self.slot, 0.0)


@pytest.mark.parametrize("broken", [ForgetsWhatWasApplied, *in_full(CommitsAlone, VotesAtOnce)])
def test_the_model_finds_a_broken_rule(broken):
    with pytest.raises(AssertionError, match=r"disagree|applied twice"):
        list(map(disturbed, range(1000), [broken] * 1000))


@pytest.mark.parametrize("seeds", [range(15), *in_rotation(range(15, 400))], ids=str)
def test_a_quorum_that_hears_each_other_trains_whatever_the_other_links_do(seeds):
    for seed in seeds:
        print("seed", seed)
        world = Replicas(seed)
        train(world, world.alive)
        quorum = world.random.sample(world.alive, world.rules.needed)
        others = [link for link in world.links if not set(link) <= set(quorum)]
        world.silent = {link for link in others if world.random.random() < 0.4}
        world.run_until(lambda world=world: len(world.steps) > 15)


@pytest.mark.parametrize(
    ("moving", "pace_s", "hung"),
    [((0, 1, 2), 1, []), ((), 1, []), ((1, 2), 1, [0]), ((1,), 1, [0, 2]), ((1, 2), 30, [])],
)
def test_only_a_script_that_stands_still_behind_another_is_hung(moving, pace_s, hung):
    replicas = [QuorumAgreement(replica, 0, Rules(3, 2, 0, 2, 5, hang_s=60), combine) for replica in range(3)]

    def hung_after(times_s):
        for now_s in times_s:
            for sender in replicas:
                for receiver, message in sender.advance(now_s):
                    replicas[receiver].receive(sender.replica, message, now_s)
        return [one.hung() for one in replicas]

    for replica in moving:
        replicas[replica].contribute(0, 1, b"g", pace_s)
    assert hung_after(range(55)) == [[]] * 3
    assert hung_after(range(55, 90)) == [hung] * 3
    for replica in hung:
        replicas[replica].contribute(0, 1, b"g", 90)
    assert hung_after(range(90, 95)) == [[]] * 3
