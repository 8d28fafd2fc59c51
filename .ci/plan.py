"""Decides what a CI run leaves out, and which matrix cases it adds. `.ci/run` and the Makefile call it."""

import argparse
import os
import shlex
import subprocess
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1] / "tests"))

from support.ci import budget
from support.ci.areas import PASSED, digests, git, read_areas, record_area, unchanged_areas
from support.ci.durations import file_of, read_durations
from support.ci.tables import read_table

ROOT = Path(__file__).parents[1]
PYTEST = (sys.executable, "-m", "pytest", "-q")


def left_out(options: argparse.Namespace) -> list[str]:
    """Return the areas that this run leaves out."""
    if options.everything:
        return []
    return unchanged_areas(ROOT)


def print_left_out(options: argparse.Namespace) -> int:
    """Print the areas that are left out, and on stderr the reason for each area."""
    names = left_out(options)
    areas = read_areas(ROOT)
    passed = read_table(ROOT / PASSED)
    for name, area in areas.items():
        if name in names:
            verdict = "left out: unchanged since it last passed"
        elif options.everything:
            verdict = "runs: everything was asked for"
        elif name in passed:
            verdict = "runs: changed since it last passed"
        else:
            verdict = "runs: no pass is recorded"
        print(f"{name:<14} {verdict} ({area.script or ' '.join(area.tests)})", file=sys.stderr)
    if names:
        print("Their tests marked `quick` still run. `make ci EVERYTHING=1` runs all.", file=sys.stderr)
    if durations := read_durations(ROOT):
        estimate_s = budget.run_s(durations, areas, names, options.workers)
        print(f"Estimated without matrix cases: {estimate_s / 60:.0f} minutes.", file=sys.stderr)
    print(*names)
    return 0


def run_script(options: argparse.Namespace) -> int:
    """Run an area's script, and record whether it has passed."""
    digest = digests(ROOT).get(options.area)
    status = subprocess.call(["bash", read_areas(ROOT)[options.area].script], cwd=ROOT)
    record_area(ROOT, options.area, None if status else digest)
    return status


def still_in_the_matrix(cases: list[str]) -> list[str]:
    """Return the cases in pytest's order, less those that were renamed or marked anew since their record."""
    files = sorted({file_of(case) for case in cases})
    listing = [*PYTEST, "--collect-only", "-m", "matrix and not alone", *files]
    done = subprocess.run(listing, cwd=ROOT, stdout=subprocess.PIPE, text=True, check=False)
    if done.returncode not in (0, 5):  # 5: no test is left
        sys.exit(done.stdout)
    return [line for line in done.stdout.splitlines() if line in cases]


def run_cases(options: argparse.Namespace) -> int:
    """Run the matrix cases that the commit's hash chooses."""
    durations = read_durations(ROOT)
    commit = git(ROOT, "rev-parse", "HEAD").strip()
    estimate_s = budget.run_s(durations, read_areas(ROOT), left_out(options), options.workers)
    cases = budget.cases_of_run(durations, commit, estimate_s, options.elapsed_s, options.workers)
    if cases:
        cases = still_in_the_matrix(cases)
    if not cases:
        taken_s = max(estimate_s, options.elapsed_s)
        print(
            f"No recorded matrix case fits: {taken_s / 60:.0f} of {budget.RUN_MAX_S // 60} minutes are taken."
        )
        return 0
    parallel = [f"-n{options.workers}", "--dist=loadfile", "--no-loadscope-reorder", "--max-worker-restart=0"]
    command = [*PYTEST, *parallel, *cases]
    minutes = budget.cases_s(cases, durations, options.workers) / 60
    print(f"Commit {commit[:8]} draws {len(cases)} matrix cases, for {minutes:.0f} minutes. To repeat them:")
    print(shlex.join([os.path.relpath(sys.executable, ROOT), *command[1:]]), flush=True)
    # With CI set, a test fails without its tools. A matrix case may skip: CI does not promise it any.
    environ = {name: value for name, value in os.environ.items() if name != "CI"}
    return subprocess.call(command, cwd=ROOT, env=environ)


def main() -> int:
    """Run the command that the arguments name."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--everything", action="store_true", help="leave out no area")
    parser.add_argument("--workers", type=int, default=4, help="test files that run in parallel")
    commands = parser.add_subparsers(required=True)
    commands.add_parser("left-out", help=print_left_out.__doc__).set_defaults(run=print_left_out)
    record = commands.add_parser("record", help=run_script.__doc__)
    record.add_argument("area", choices=[name for name, area in read_areas(ROOT).items() if area.script])
    record.set_defaults(run=run_script)
    cases = commands.add_parser("cases", help=run_cases.__doc__)
    cases.add_argument("--elapsed-s", type=int, default=0, help="how long the run has taken so far")
    cases.set_defaults(run=run_cases)
    options = parser.parse_args()
    return options.run(options)


if __name__ == "__main__":
    sys.exit(main())
