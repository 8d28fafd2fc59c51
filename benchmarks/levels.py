"""What the levels `restart` and `checkpoint` add to a step, beside torchrun.

usage: python benchmarks/levels.py [--frameworks trainer lightning session] [--layers 2 20] [--rounds 16]

The script of `budget.py` runs on two ranks, under `gridctl launch --protect LEVEL` and under torchrun. A
sleep fills its steps up to 0.1 s, and the jobs take turns. The result is the mean of the paired turns, with
its standard error. It includes the saves, whose interval also runs during the other job's turns: so they
count twice.
"""

import argparse
import itertools

from budget import Pair, compare_turns, running_pair

STEP_S, TURN_STEPS = 0.1, 20


def measure(pair: Pair, rounds: int) -> str:
    pair.fill_steps(STEP_S)
    pair.turn("ours", 3 * TURN_STEPS)
    turn_s, added, error = compare_turns(pair, TURN_STEPS, rounds)
    return f"{turn_s / TURN_STEPS:5.2f} s  {added:+6.2%} ± {error:.2%}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--levels", nargs="+", default=["restart", "checkpoint"])
    parser.add_argument("--frameworks", nargs="+", default=["trainer", "lightning", "session"])
    parser.add_argument("--layers", nargs="+", type=int, default=[2, 20])
    parser.add_argument("--rounds", type=int, default=16)
    options = parser.parse_args()
    print("level       framework  layers  step     added")
    for level, framework, layers in itertools.product(options.levels, options.frameworks, options.layers):
        with running_pair(framework, layers, level=level) as pair:
            print(f"{level:11} {framework:10} {layers:6}  {measure(pair, options.rounds)}", flush=True)


if __name__ == "__main__":
    main()
