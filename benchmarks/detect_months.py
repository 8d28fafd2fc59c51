"""Run the watchdog over months of a simulated fleet: missed faults, detection delay and preemptions.

    python benchmarks/detect_months.py [--nodes 512] [--days 30] [--seeds 5] [--times 1] [--at-a-time 2]
        [--keep DIR] [--docs] [--seed N]

`--times` multiplies all rates, of faults and of noise alike: more events in fewer days. `--docs` writes the
table into docs/reference/detection-results.md.
Each seed has its own process; `--at-a-time` of them run in parallel.
`--seed N --keep DIR` runs one seed only, on any machine; a later run with `--keep DIR` merges the files.

A month takes 20 to 50 minutes of CPU time, because routine records that would change nothing are skipped;
tests/unit/detect/test_months.py checks that. The bound on unnecessary preemptions is Clopper-Pearson's,
one-sided: getting it below 1 % takes 300 preemptions.
"""

import argparse
import subprocess
import sys
import time
from collections.abc import Hashable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import msgspec

from gridctl.assess.brier_score import ForecastOutcome, skills
from gridctl.assess.rates import tables
from gridctl.cli.commands.detect import as_row
from gridctl.detect.node import NodeWatch
from gridctl.ports.recording.reader import Job, job_members
from gridctl.replay.forecast_score import ForecastScorer
from gridctl.replay.playback import TICK_S, Playback
from gridctl.replay.score import Score, Scorer, quantile, total
from gridctl.rules.tables import builtin
from gridctl.simulate.emit import Quiet, play
from gridctl.simulate.layout import fleet
from gridctl.simulate.plan import life
from gridctl.simulate.story import Story

DOCS = Path(__file__).parents[1] / "docs" / "reference/detection-results.md"
BEGIN, END = "<!-- begin of the table -->", "<!-- end of the table -->"


class Month:
    """Run the watchdog over a fleet's month, in simulated time.

    Routine records between events are skipped wherever the watchdog confirms that they change nothing.
    tests/unit/detect/test_months.py compares the result with feeding every record.
    """

    def __init__(self, story: Story) -> None:
        who, policy = story.fleet, builtin()
        jobs = [Job(job, {str(rank): node for rank, node in enumerate(m)}) for job, m in who.jobs.items()]
        self._story = story
        self._playback = Playback(policy, who.nodes, job_members(jobs))
        self.watch = self._playback.watch
        self._shape = self._playback.ingest.shape
        self._usual: dict[Hashable, list[Any]] = {}
        self._output: list[dict[str, Any]] = []
        self.hindsight = ForecastScorer(tables(), who.nodes)
        self._ticked_s = 0.0

    def lines(self, hours: float, *, whole: bool = False) -> Iterator[dict[str, Any]]:
        """Yield the watchdog's output. With `whole`, feed every record and skip none."""
        records = play(self._story, hours) if whole else play(self._story, hours, self._passes)
        for record in records:
            while self._ticked_s + TICK_S <= record.t_unix_s:
                self._ticked_s += TICK_S
                self._output += self._playback.tick(self._ticked_s)
            self._output += self._playback.take(record, record.t_unix_s)
            self.hindsight.record(record)
            yield from self._output
            self._output.clear()
        yield from self._playback.finish()

    def _passes(self, quiet: Quiet) -> bool:
        """Skip a quiet node's records if the watchdog confirms that they change nothing."""
        node, bodies = self.watch.node(quiet.node), self._bodies_of(quiet)
        works_as_spare = node.facts.spare and not quiet.idle  # its next step is its first, and counts
        if not node.calm(quiet.boot) or works_as_spare or None in bodies:
            return False
        if not all(self._takes(node, body, quiet, quiet.seconds[0]) for body in bodies):
            return False
        for body in bodies:
            # Between equal samples only main memory is looked at.
            for second in quiet.seconds[1:] if body.device == "node" else quiet.seconds[-1:]:
                taken = self._takes(node, body, quiet, second)
                assert taken, f"{quiet.node} is no longer quiet at {second} s"
        node.beats(quiet.boot, quiet.beats[0] + quiet.lag_s, quiet.beats.step, len(quiet.beats))
        for target in quiet.targets:
            self.watch.node(target).pulse.probed(quiet.node, True, quiet.probed + quiet.lag_s)
        return True

    def _takes(self, node: NodeWatch, body: Any, quiet: Quiet, second: int) -> bool:
        free_mib = quiet.free_mib(second) if body.device == "node" else None
        t_s = second + quiet.lag_s
        return node.try_skip_normalized(body, free_mib, t_s, t_s, self._shape.busy)

    def _bodies_of(self, quiet: Quiet) -> list[Any]:
        """Return each device's usual sample, normalised; None if a rule could tell its samples apart."""
        if quiet.like not in self._usual:
            self._usual[quiet.like] = [self._body_of(quiet, number) for number in range(quiet.devices)]
        return self._usual[quiet.like]

    def _body_of(self, quiet: Quiet, number: int) -> Any:
        at_s = quiet.seconds[0]
        lines = [
            self._shape.to_line(quiet.sample(number, at_s + later_s)) for later_s in range(0, 700_000, 14_001)
        ]
        for line in lines:
            self._shape.normalize(line.v.v)
        return lines[0].v if all(line.v == lines[0].v for line in lines) else None


def month(nodes: int, days: float, seed: int, times: float) -> tuple[Score, list[ForecastOutcome]]:
    who = fleet(nodes, str(seed))
    hours = days * 24.0
    story = life(who, hours, times)
    truth, run = story.truth(), Month(story)
    judge = Scorer(truth)
    for line in run.lines(hours):
        judge.feed(line)
        run.hindsight.line(line)
    return judge.score(f"seed {seed}", nodes, hours * 3600.0), run.hindsight.outcomes(truth)


def by_class(score: Score) -> list[str]:
    """A row for each class: how many, how late, how many were missed, and how many incidents each made."""
    lines = [
        "| class | moves the job | faults | missed | median s | p99 s | incidents per cause |",
        "|---" * 7 + "|",
    ]
    keys = sorted({(not f.fault.preempt_job, f.fault.cause) for f in score.faults})
    for stays, cause in keys:
        known = {"cause": cause, "preempt_job": not stays}
        delays_s = score.delays_s(**known)
        found = [f for f in score.faults if f.fault.cause == cause and f.fault.preempt_job is not stays]
        count, incidents = len(found), sum(f.incidents for f in found)
        median, late = quantile(delays_s, 0.5), quantile(delays_s, 0.99)
        shown = " | ".join("-" if v is None else f"{v:.3g}" for v in (median, late))
        shown += f" | {incidents / count:.2f}"
        lines.append(f"| {cause} | {'-' if stays else 'yes'} | {count} | {count - len(delays_s)} | {shown} |")
    return lines


def forecasts(outcomes: list[ForecastOutcome]) -> list[str]:
    """Return a row for each class with faults, comparing the daily forecasts with the base rate."""
    lines = [
        "| class | forecasts | faults | Brier | Brier of the base rate | skill | verdict |",
        "|---|---|---|---|---|---|---|",
    ]
    for row in skills(outcomes):
        if row.events:
            skill = "-" if row.skill is None else f"{row.skill:.3f}"
            scores = f"{row.brier:.3g} | {row.brier_base:.3g} | {skill}"
            lines.append(f"| {row.name} | {row.forecasts} | {row.events} | {scores} | {row.verdict} |")
    bins = skills([msgspec.structs.replace(o, name="") for o in outcomes])[0].calibration if outcomes else []
    calibration = [
        f"{one.p_mean:.2g} predicted, {one.happened:.2g} observed ({one.forecasts})" for one in bins
    ]
    heading = "Calibration of all next-day forecasts (number of forecasts in brackets)"
    return [*lines, "", f"{heading}: {'; '.join(calibration)}."]


def summary(score: Score, outcomes: list[ForecastOutcome], command: str, cpu_s: float) -> list[str]:
    row: dict[str, Any] = as_row(score)
    bound = row["unnecessary_share_bound_95"]
    most = "-" if bound is None else f"{100 * bound:.2f} %"
    return [
        f"`{command}`: {cpu_s:.0f} s of CPU time for {row['node_months']:.1f} node-months.",
        "",
        *by_class(score),
        "",
        f"* Preemptions: {row['preemptions']}; unnecessary: {row['unnecessary']}"
        f" (with 95 % confidence, at most {most} of all preemptions).",
        f"* Unnecessary preemptions per node-month: {row['unnecessary']} / {row['node_months']:.1f}.",
        f"* Incidents: {row['incidents']} for {row['true_causes']} true causes,"
        f" {row['incidents_per_cause'] or 0:.2f} each; {row['incidents_without_cause']} had no fault.",
        f"* Longest delay for a decisive fault: {row['streamed_decisive_max_s']} s if detected from a log"
        f" line; {row['polled_decisive_max_s'] or 0:.1f} s if detected from values or silence.",
        f"* Unmonitored share of node-time: {100 * (row['blind_share'] or 0):.3f} %.",
        "",
        *forecasts(outcomes),
    ]


def kept_file(arguments: argparse.Namespace, seed: int) -> Path | None:
    """Return where a seed's result is kept, if anywhere."""
    return (
        arguments.keep
        and arguments.keep / f"{arguments.nodes}-{arguments.days}-{arguments.times}-{seed}.json"
    )


def run_seed(arguments: argparse.Namespace) -> None:
    """Run the seed of `--seed` in this process, and write the result to its file or to stdout."""
    output = month(arguments.nodes, arguments.days, arguments.seed, arguments.times)
    encoded = msgspec.json.encode((*output, time.process_time()))
    if kept := kept_file(arguments, arguments.seed):
        kept.parent.mkdir(parents=True, exist_ok=True)
        kept.with_suffix(".part").write_bytes(encoded)
        kept.with_suffix(".part").replace(kept)
    else:
        sys.stdout.buffer.write(encoded)


def one_seed(arguments: argparse.Namespace, seed: int) -> tuple[Score, list[ForecastOutcome], float]:
    """Run one seed in its own process, so that no state carries over to the next."""
    words = ["--nodes", arguments.nodes, "--days", arguments.days, "--times", arguments.times, "--seed", seed]
    command = [sys.executable, __file__, *map(str, words)]
    if kept := kept_file(arguments, seed):
        if not kept.exists():
            subprocess.run([*command, "--keep", arguments.keep], check=True)
        output = kept.read_bytes()
    else:
        output = subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout
    return msgspec.json.decode(output, type=tuple[Score, list[ForecastOutcome], float])


def report(seed: int, score: Score, used_s: float) -> None:
    """Print a seed's result and every miss or unnecessary preemption to stderr."""
    print(f"seed {seed}: {used_s:.0f} s, {score.preemptions} preemptions", file=sys.stderr, flush=True)
    for text in score.unnecessary:
        print(f"  unnecessary: {text}", file=sys.stderr)
    for text in score.stray:
        print(f"  incident without a fault: {text}", file=sys.stderr)
    for found in score.faults:
        if found.incidents > 1:
            fault = f"{found.fault.cause} of {found.fault.node} at {found.fault.t:.0f} s"
            print(f"  {found.incidents} incidents: {fault}", file=sys.stderr)
    for fault in score.missed():
        print(f"  missed: {fault.cause} {fault.kind} of {fault.node} at {fault.t:.0f} s", file=sys.stderr)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, default=512)
    parser.add_argument("--days", type=float, default=30.0)
    parser.add_argument("--seeds", type=int, default=5)
    parser.add_argument("--times", type=float, default=1.0)
    parser.add_argument("--at-a-time", type=int, default=2)
    parser.add_argument("--keep", type=Path, help="folder for finished seeds; a later run resumes from it")
    parser.add_argument("--docs", action="store_true")
    parser.add_argument("--seed", type=int, help="run only this seed, and print no table")
    arguments = parser.parse_args()
    if arguments.seed is not None:
        run_seed(arguments)
        return
    scores, outcomes, cpu_s = [], [], 0.0
    with ThreadPoolExecutor(arguments.at_a_time) as pool:
        seeds = range(1, arguments.seeds + 1)
        done = pool.map(lambda seed: one_seed(arguments, seed), seeds)
        for seed, (score, came, used_s) in zip(seeds, done, strict=True):
            scores.append(score)
            outcomes += came
            cpu_s += used_s
            report(seed, score, used_s)
    command = (
        f"python benchmarks/detect_months.py --nodes {arguments.nodes} --days {arguments.days:g}"
        f" --seeds {arguments.seeds} --times {arguments.times:g}"
    )
    text = "\n".join(summary(total(scores), outcomes, command, cpu_s)) + "\n"
    print(text)
    if arguments.docs:
        head, _, rest = DOCS.read_text(encoding="utf-8").partition(BEGIN)
        tail = rest.partition(END)[2]
        DOCS.write_text(f"{head}{BEGIN}\n{text}{END}{tail}", encoding="utf-8")


if __name__ == "__main__":
    main()
