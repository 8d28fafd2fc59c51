"""The scorecards and the review's budget, from real journals and files."""

import json
import random
from pathlib import Path

import msgspec
import pytest

from gridctl.control.hosted import reports, scorecard
from gridctl.errors import ConfigError, UsageError
from gridctl.finops.inputs.scorecard import METRICS
from gridctl.finops.record import Record
from gridctl.finops.scenario import Scenario
from gridctl.finops.scorecard import fleet, node_sections, nodes
from gridctl.finops.scorecard.candidates import Candidate, read_candidates
from gridctl.finops.scorecard.evidence import Evidence
from gridctl.finops.scorecard.validation import with_validation
from gridctl.history.review.document import document
from gridctl.home import Home
from support.marks import first_in_ci
from support.samples.history_story import HOUR, T0, facts, story, written


def offers(folder: Path, text: str) -> list[Candidate]:
    (folder / "offers.csv").write_text(text)
    return read_candidates(folder / "offers.csv")


def verdicts(card: nodes.Card) -> list[str]:
    return [line.verdict for line in card.metrics.values()]


@pytest.fixture(scope="module")
def home(tmp_path_factory: pytest.TempPathFactory) -> Home:
    home, events = Home.at(tmp_path_factory.mktemp("home")), story()
    next(data for _, _, data in events if "values" in data)["values"][0] |= {"boundary_step": 100, "epoch": 1}
    events += [
        facts(49 * HOUR, "n1", "r1", node_class="H100 x 7", gpus=7),
        (HOUR, "checkpoint", {"job": "lm", "slowest": [{"node": "n1", "write_s": 15, "bytes": 1e11}]}),
    ]
    written(home.journal, sorted(events, key=lambda event: event[0]))
    watts = [400] * 10 + [690] * 3  # the peak is too short to be sustained
    lines = [
        {"t_unix_s": T0 + 60 * minute, "device": "gpu:0", "v": {"power_w": w, "power_limit_w": 700}}
        for minute, w in enumerate(watts)
    ] + [
        {
            "t_unix_s": T0 + 10 * HOUR + step,
            "job": "lm",
            "step": step,
            "epoch": int(step >= 100),
            "loss": 3 - step / 100,
        }
        for step in range(90, 110)
    ]
    home.spool.mkdir()
    (home.spool / "0000000001.jsonl").write_text(
        "".join(json.dumps({"node": "n1", **line}) + "\n" for line in lines)
    )
    return home


@pytest.fixture(scope="module")
def classes(home: Home) -> list[Evidence]:
    return msgspec.json.decode(msgspec.json.encode(scorecard.classes(home)), type=list[Evidence])


def test_a_class_is_measured_without_false_alarms_and_keeps_a_node_that_lost_a_gpu(
    classes: list[Evidence],
) -> None:
    own, other = classes
    assert (own.name, own.nodes, own.node_h) == ("H100 x 8", 3, 285)
    assert [fault.serial for fault in own.faults] == ["S-n1", "S-n1", "S-n1", "S-n2"]
    assert own.mtbf_h
    assert own.mttr_h
    assert (own.mtbf_h.value, own.mtbf_h.low) == pytest.approx((285 / 4, 285 / 9.15352))
    assert own.mttr_h.value == (10 + 10 + 45) / 2
    values = {name: figure.value for name, figure in own.figures.items()}
    assert values == pytest.approx(
        {"handoff_ms": 900, "checkpoint_s_per_tb": 150, "power_w": 400, "encryption": 1}
    )
    assert (other.name, other.figures, other.mtbf_h) == ("unclassified", {}, None)


def test_a_declaration_fills_unknowns_and_overrules_nothing(classes: list[Evidence], tmp_path: Path) -> None:
    own, other = nodes.compute(Scenario(), classes).cards
    assert verdicts(own) == ["unknown", "met", "unknown", "partly", "met"]
    assert (own.score.source, other.score.value, other.score.high) == ("measured", 0, 1)
    declared = offers(tmp_path, "name,firmware,power,handoff\nh100 x 8,900,1000,1")
    own, _ = nodes.compute(Scenario.of(target_power_w=800), classes, declared).cards
    assert verdicts(own) == ["met", "met", "missed", "partly", "met"]
    assert (own.score.value, own.score.source) == (50 / 80, "configured")


def test_losses_around_swaps(classes: list[Evidence], tmp_path: Path) -> None:
    log = tmp_path / "metrics.csv"
    log.write_text("step,train_loss,val_loss\n50,,9\n100,,2.125\n110,2,\n150,,2.375\n200,,1")
    card = nodes.compute(Scenario(), with_validation(classes, log)).cards[0]
    assert card.training_loss_change
    assert card.validation_loss_change
    assert (card.training_loss_change.value, card.validation_loss_change.value) == pytest.approx(
        (-0.05, 0.25)
    )
    log.write_text("job,step,eval/loss\nlm,90,2\nother,101,2\nlm,150,nan")
    assert "after r1" in str(node_sections.sections(nodes.compute(Scenario(), with_validation(classes, log))))


def test_the_manuals_candidates_however_they_are_saved(tmp_path: Path) -> None:
    manual = (Path(__file__).parents[3] / "docs/operate/costs.md").read_text()
    plain = offers(tmp_path, manual.split("```csv")[2].split("```")[0])
    cards = nodes.compute(Scenario(), [], plain).cards
    assert [(c.score.value, c.score.high, c.process_checkpointing) for c in cards] == [
        (1, 1, "offered"),
        (15 / 80, 35 / 80, "not offered"),
    ]
    (saved,) = offers(
        tmp_path,
        "Offers\nModel;Firmware version;Firmware Save/Restore (s);Checkpoint;Power;Handoff;Encrypted\n"
        "A;12;1,5;3 min/TB;0,7 kW;420ms;WAHR\nTotal;;1,5",
    )
    assert (saved.figures, saved.ignored) == (plain[0].figures, ["Firmware version"])
    (other,) = offers(tmp_path, "name,firmware year,Checkpoint (ms/GB),checkpoint cost\nA,2024,180,5")
    assert {name: one.value for name, one in other.figures.items()} == {"checkpoint_s_per_tb": 180}


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        *(
            (f"name,firmware\nA,{cell}", "line 2, column")
            for cell in ("0", "-1", "nan", "1e99", "5 W", ">2000", "$5", "5k")
        ),
        ("name,encryption\nA,planned", "yes or no"),
        ("name,power\nA,1\na,2", "twice"),
        ("name,power\n,1", "name is missing"),
        ("name,power,thermal\nA,1,2", "two columns"),
        ("name,price\nA,1", "no header"),
    ],
)
def test_bad_candidates_are_refused_by_cause(tmp_path: Path, text: str, cause: str) -> None:
    with pytest.raises(ConfigError, match=cause):
        offers(tmp_path, text)


def test_withholding_a_figure_never_raises_a_score(tmp_path: Path) -> None:
    rng = random.Random(0)
    for _ in range(50):
        cells = [*(str(rng.randint(1, top)) for top in (4000, 400, 900, 1000)), rng.choice(("yes", "no"))]
        rows = [
            ["name", *(m.name for m in METRICS)],
            ["all", *cells],
            ["some", *(rng.choice((c, "")) for c in cells)],
        ]
        scenario = Scenario.of(**{metric.weight.name: rng.randint(1, 99) for metric in METRICS})
        result = nodes.compute(scenario, [], offers(tmp_path, "\n".join(map(",".join, rows))))
        score = {card.name: card.score for card in result.cards}
        assert 0 <= score["some"].value <= score["all"].value <= score["some"].high <= 1
    with pytest.raises(UsageError, match="all weights are 0"):
        nodes.compute(Scenario.of(**{metric.weight.name: 0 for metric in METRICS}), [])


def test_only_an_nvidia_version_says_whether_processes_can_be_checkpointed() -> None:
    found = map(nodes.process_checkpointing, (["6.8.5"], ["535.1", ""], ["550.54.14", ""]))
    assert list(found) == ["unknown", "unknown", "on some nodes"]


def test_priors_earn_no_rating() -> None:
    assert {one.rating for one in fleet.compute(Scenario.of(nodes=64), Record()).metrics.values()} == {
        "unknown"
    }


def test_a_fleet_is_rated_by_the_column_that_it_reaches() -> None:
    scenario = Scenario.of(nodes=100, spares=6, faults_per_1000_node_days=1, recovery_s="5m..30m..2h")
    failures, recovery, share, _ = fleet.compute(scenario, Record()).metrics.values()
    assert failures.figure
    assert failures.figure.value == pytest.approx(45.7, abs=0.1)
    assert (failures.rating, share.rating) == ("Low", "Standard")
    assert (recovery.worst, recovery.rating, recovery.best) == ("below Low", "Standard", "High")


def test_each_further_spare_recovers_less_and_none_recovers_nothing() -> None:
    none, few, many = (
        fleet.compute(Scenario.of(nodes=128, spares=count), Record())
        .metrics["usd_per_recovered_gpu_h"]
        .figure
        for count in (0, 12, 48)
    )
    assert none is None
    assert few
    assert many
    assert few.low < few.value < many.value < many.high


@pytest.mark.costly
@pytest.mark.parametrize(
    ("budget", "shown", "over"),
    first_in_ci(
        ("1", "threshold crossed: the forecast's P50", 1),
        ("1e9", "exceeded in 0 %", 0),
        ("-1", "no forecast", None),
    ),
)
def test_the_review_sets_the_budget_beside_the_forecast(
    tmp_path: Path, budget: str, shown: str, over: int | None
) -> None:
    home = Home.at(tmp_path)
    written(home.journal, story())
    home.finops_file.write_text(f"budget_usd_per_month = {budget}")
    review = reports.review(home, "week", T0, T0 + 168 * HOUR)
    text = str(document(review, None))
    assert shown in text
    assert review.budget.over_budget == over
    assert ("over the monthly budget" in text) == bool(over)
    assert ("5 faults in the week" in text) == (over is not None)


def test_no_pace_is_drawn_from_a_tiny_checkpoint(tmp_path: Path) -> None:
    home, slowest = Home.at(tmp_path), [{"node": "n1", "write_s": 1.26, "bytes": 27_000}]
    events = [*story(), (HOUR, "checkpoint", {"job": "lm", "slowest": slowest})]
    written(home.journal, sorted(events, key=lambda event: event[0]))
    result = nodes.compute(Scenario(), scorecard.classes(home))
    assert {card.metrics["checkpoint_s_per_tb"].verdict for card in result.cards} == {"unknown"}
    assert "too little data (a node writes 27.0 kB" in str(node_sections.sections(result))
