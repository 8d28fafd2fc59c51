"""Measure a year's forecast and a restart comparison, and how far the closed form is from the simulation.

The floor is numpy drawing a beta, a Poisson and two binomial numbers for each step of the six simulations.

usage: python benchmarks/finops_spend.py
"""

import time
import timeit
from functools import partial

import numpy as np

from gridctl.finops.inputs.spend import RUNS
from gridctl.finops.record import Record
from gridctl.finops.scenario import Scenario
from gridctl.finops.spend import forecast, restart
from gridctl.finops.spend.forecast import simulate
from gridctl.finops.spend.values import at_scores, completed


def floor(nodes: int, runs: int) -> None:
    random = np.random.default_rng(0)
    for _ in range(6 * 48):
        level = random.beta(1.85, 78.45, runs)
        random.binomial(nodes, level)
        random.binomial(random.poisson(nodes * level), 0.9)


def main() -> None:
    print("nodes  forecast CPU s  / floor  restart CPU s  closed form / simulated")
    for nodes in (128, 4096, 16_384):
        scenario = Scenario.of(nodes=nodes)
        calls = (
            partial(forecast.compute, scenario, Record()),
            partial(restart.compute, scenario, Record()),
            partial(floor, nodes, scenario.count(RUNS)),
        )
        forecast_s, restart_s, floor_s = (
            min(timeit.repeat(call, timer=time.process_time, number=1, repeat=3)) for call in calls
        )
        central = at_scores(completed(scenario, Record(), forecast.INPUTS), {})
        simulated_usd = sum(month["usd"].mean() for month in simulate(central))
        ratio = forecast.compute(scenario, Record()).expected_usd.value / simulated_usd
        print(f"{nodes:5}  {forecast_s:14.2f}  {forecast_s / floor_s:7.1f}  {restart_s:13.2f}  {ratio:23.3f}")


if __name__ == "__main__":
    main()
