"""What the levels `restart` and `checkpoint` add to a step, beside torchrun, and what the self-test takes.

usage: python benchmarks/levels.py [--frameworks trainer lightning session] [--layers 2 20] [--rounds 60]

The script of `budget.py` runs on two ranks, under `gridctl launch --protect LEVEL` and under torchrun. A
sleep fills its steps up to 0.1 s, or to 0.05 s a layer. Both jobs train at once, half a step apart, so that
each computes while the other sleeps. The result is the mean of the paired rounds, with its standard error.
It includes the saves.
"""

import argparse
import itertools
import os
import tempfile
import time
from unittest import mock

from budget import Pair, added_share, running_pair

from gridagent.inject.constants import CHECKPOINT, LIVE
from gridagent.inject.levels import self_test, stack
from gridagent.runner.hook import with_hook

STEP_S, LAYER_S, ROUND_S = 0.1, 0.05, 2.0


def measure(pair: Pair, step_s: float, rounds: int) -> str:
    steps = round(ROUND_S / step_s)
    pair.fill_steps(step_s)
    pair.turn("ours", 8 * steps)  # beyond the first save, which comes early in order to be timed
    times_s: dict[str, list[float]] = {"bare": [], "ours": []}
    for order in itertools.islice(itertools.cycle(itertools.permutations(times_s)), rounds):
        turns = {name: pair.begin(name, steps, delay_s=at * step_s / 2) for at, name in enumerate(order)}
        for name, duration_s in turns.items():
            times_s[name].append(duration_s())
    turn_s, added, error = added_share(times_s)
    return f"{turn_s / steps:5.2f} s  {added:+6.2%} ± {error:.2%}"


def self_test_s(level: str, framework: str) -> float:
    with tempfile.TemporaryDirectory() as cache:
        environ = with_hook({**os.environ, "XDG_CACHE_HOME": cache, "LOCAL_RANK": "1"}, None)
        with mock.patch.dict(os.environ, environ):
            began_s = time.monotonic()
            if failure := self_test.failure_at(level, stack.describe(framework.capitalize())):
                raise RuntimeError(failure)
            return time.monotonic() - began_s


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--levels", nargs="+", default=["restart", "checkpoint"])
    parser.add_argument("--frameworks", nargs="+", default=["trainer", "lightning", "session"])
    parser.add_argument("--layers", nargs="+", type=int, default=[2, 20])
    parser.add_argument("--rounds", type=int, default=60)
    options = parser.parse_args()
    print("level       framework  layers  step     added")
    for level, framework, layers in itertools.product(options.levels, options.frameworks, options.layers):
        with running_pair(framework, layers, level=level) as pair:
            result = measure(pair, max(STEP_S, LAYER_S * layers), options.rounds)
            print(f"{level:11} {framework:10} {layers:6}  {result}", flush=True)
    for level, framework in itertools.product((LIVE, CHECKPOINT), options.frameworks):
        print(f"the self-test of {level} with {framework}: {self_test_s(level, framework):.1f} s", flush=True)


if __name__ == "__main__":
    main()
