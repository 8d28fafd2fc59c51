"""A new leader journals exactly what it has seen and the last leader has not written."""

import random

from gridctl.control.failover.monitor import SKEW_S, unjournaled
from gridctl.model.health.findings import Verdict


def test_what_follows_the_last_leaders_records_is_journaled() -> None:
    for seed in range(200):
        dice = random.Random(seed)
        seen = [
            Verdict(t_unix_s=t + dice.random(), node=dice.choice("ab"), device="node", kind=dice.choice("xy"))
            for t in range(0, 100, 4)
        ]
        written, skew_s = dice.randrange(len(seen)), dice.choice([0, dice.uniform(-SKEW_S, SKEW_S)])
        keys = [("verdict", v.node, v.device, v.kind, v.rule, v.t_unix_s + skew_s) for v in seen[:written]]
        earlier = ("verdict", "a", "node", "x", "", -2 * SKEW_S)
        assert unjournaled(seen, [*keys, earlier, ("unarmed", "p-1")]) == seen[written:], seed
