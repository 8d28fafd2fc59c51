"""`gridctl detect score`: score the watchdog on labelled recordings. Needs no fleet."""

from collections.abc import Iterable
from pathlib import Path
from typing import Annotated, Any

import msgspec
import typer

from gridctl.cli.output import Column, Format, key_columns, print_notice
from gridctl.cli.page import Output, Page, present

app = typer.Typer(no_args_is_help=True, help="Score the watchdog on labelled recordings.")

COLUMNS = (
    Column("recording", lambda s: s["recording"]),
    Column("found", lambda s: f"{s['found']} of {s['faults']}"),
    Column("median s", lambda s: _number(s["delay_median_s"])),
    Column("p99 s", lambda s: _number(s["delay_p99_s"])),
    *key_columns("preemptions", "unnecessary"),
    Column("at most (95 %)", lambda s: _share(s["unnecessary_share_bound_95"])),
    Column("false nodes", lambda s: len(s["false_nodes"])),
    Column("false / node-month", lambda s: _number(s["false_per_node_month"])),
    Column("premature", lambda s: len(s["premature_nodes"])),
    Column("incidents / cause", lambda s: _number(s["incidents_per_cause"])),
    Column("node-months", lambda s: _number(s["node_months"])),
    Column("blind", lambda s: _share(s["blind_share"]), label="unmonitored"),
)


@app.callback()
def _group() -> None:
    """Score the watchdog on labelled recordings."""


@app.command()
def score(
    files: Annotated[
        list[Path], typer.Argument(help="Score these recordings; each needs its NAME.truth.json.")
    ],
    output: Output = Format.table,
) -> None:
    """Replay recordings and compare findings with ground truth."""
    from gridctl.assess.brier_score import skills
    from gridctl.replay.score import total

    results = [_score_recording(file) for file in files]
    scores = [scored for scored, _ in results]
    shown = [as_row(scored, skills(outcomes)) for scored, outcomes in results]
    if len(scores) > 1:
        shown.append(as_row(total(scores), skills(o for _, outcomes in results for o in outcomes)))
    page = Page(data=shown, columns=COLUMNS, items=shown, empty="No recordings.")
    present(page, output)
    if output.is_table:
        for scored in scores:
            for fault in scored.missed():
                print_notice(
                    f"{scored.name}: missed {fault.kind} of {fault.node}/{fault.device} at {fault.t:.0f} s"
                )
            for text in scored.unnecessary:
                print_notice(f"{scored.name}: unnecessary: {text}")


def _score_recording(file: Path) -> tuple[Any, list[Any]]:
    """Return a recording's score and the outcomes of its daily forecasts."""
    from gridctl.assess.rates import tables
    from gridctl.ports.recording.reader import Recording, job_members, truth_of
    from gridctl.replay.forecast_score import ForecastScorer
    from gridctl.replay.playback import Playback
    from gridctl.replay.score import Scorer
    from gridctl.rules.tables import builtin

    truth = truth_of(file)
    recording = Recording(file)
    try:
        header = recording.header
        playback = Playback(builtin(), header.nodes, job_members(header.jobs), excerpt=header.excerpt)
        judge, hindsight = Scorer(truth), ForecastScorer(tables(), header.nodes)
        end_s = 0.0
        for record in recording.records():
            end_s = max(end_s, record.t_unix_s)
            hindsight.record(record)
            for line in playback.feed(record):
                judge.feed(line)
                hindsight.line(line)
        for line in playback.finish():
            judge.feed(line)
        outcomes = hindsight.outcomes(truth)
        for flaw in (*recording.warnings, *hindsight.warnings):
            print_notice(f"{file}: {flaw}")
        score = judge.score(file.name.split(".jsonl")[0], len(header.nodes), end_s)
        return score, outcomes
    finally:
        recording.close()


def as_row(result: Any, skills: Iterable[Any] = ()) -> dict[str, Any]:
    """Flatten a score into fields whose names give their unit or, for a share, its base.

    `calibration` is per fault class, and empty for recordings shorter than two days.
    """
    from gridctl.replay.score import quantile, upper_bound

    delays_s = result.delays_s()
    unnecessary = len(result.unnecessary)
    return {
        "recording": result.name,
        "faults": len(result.faults),
        "found": len(delays_s),
        "missed": [f"{f.kind}@{f.node}/{f.device}" for f in result.missed()],
        "device_named": sum(found.device_named for found in result.faults),
        "delay_median_s": quantile(delays_s, 0.5),
        "delay_p99_s": quantile(delays_s, 0.99),
        "delay_max_s": quantile(delays_s, 1.0),
        "streamed_decisive_max_s": quantile(result.delays_s(preempt_job=True, signal="streamed"), 1.0),
        "polled_decisive_max_s": quantile(result.delays_s(preempt_job=True, signal="polled"), 1.0),
        "preemptions": result.preemptions,
        "unnecessary": unnecessary,
        "unnecessary_of_preemptions": unnecessary / result.preemptions if result.preemptions else None,
        "unnecessary_share_bound_95": upper_bound(unnecessary, result.preemptions),
        "unnecessary_at": result.unnecessary,
        "false_nodes": result.false_nodes,
        "premature_nodes": result.premature_nodes,
        "node_months": result.node_months,
        "false_per_node_month": unnecessary / result.node_months if result.node_months else None,
        "evicted_nodes": result.evicted,
        "evicted_nodes_max": result.evicted_max,
        "incidents": result.incidents,
        "true_causes": result.causes,
        "incidents_without_cause": len(result.stray),
        "incidents_per_cause": result.incidents / result.causes if result.causes else None,
        "blind_node_s": result.blind_node_s,
        "blind_share": result.blind_node_s / result.node_s if result.node_s else None,
        "calibration": [msgspec.to_builtins(skill) for skill in skills],
    }


def _number(value: float | None) -> str:
    return "-" if value is None else f"{value:.3g}"


def _share(value: float | None) -> str:
    return "-" if value is None else f"{100 * value:.2f} %"
