"""How the cost of step-by-step recovery depends on a model's depth.

usage: python benchmarks/depth.py [--layers 2 80] [--budgets 100% off]

It runs the jobs of `budget.py` under Trainer. A budget of 100 % keeps step-by-step recovery even for their
short steps. The cost is the median that the ranks measure themselves, since paired steps of a deep model
are too noisy. It includes the vote, and leaves out the thread that sends the state.
"""

import argparse
import itertools

from budget import Pair, running_pair

#: Enough for the first snapshot, and for the ranks to find that their updates are regular.
STEPS = 150


def measure(pair: Pair) -> str:
    pair.fill_steps(0.1)
    pair.turn("ours", STEPS)
    cost_s = min(rank["costs"]["undo_s"] for rank in pair.ranks())  # the others have waited for that rank
    bare_s = pair.turn("bare", 10) / 10
    return f"{cost_s * 1000:5.1f} ms  {cost_s / bare_s:6.1%} of {bare_s:.2f} s"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--layers", nargs="+", type=int, default=[2, 80])
    parser.add_argument("--budgets", nargs="+", default=["100%", "off"])
    options = parser.parse_args()
    print("budget  layers  cost      share of the bare step")
    for budget, layers in itertools.product(options.budgets, options.layers):
        with running_pair("trainer", layers, budget) as pair:
            print(f"{budget:7} {layers:6}  {measure(pair)}", flush=True)


if __name__ == "__main__":
    main()
