"""Diagnose multi-node failures, job progress, and quarantined machines that return under a new name."""

import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gridctl.diagnose.adhoc.progress import progress
from gridctl.diagnose.adhoc.serials import spares
from gridctl.diagnose.fleet import fleet
from gridctl.model.health.diagnosis import Diagnosis, InputText
from support.samples.fleet_documents import JSON, KEYS

FABRIC = ("shared_fabric_event", "evacuate_domain_check_switch", True)
SITE = ("site_event", "page_facility", False)
HANG = ("silent_hang", "collect_stacks_then_restart", False)
NAN = ("numerical_corruption", "run_ab_test", False)
REFUSED = ("spare_is_quarantined", "refuse_spare", False)
HEALTHY = ("none", "none", False)


def brief(found: list[Diagnosis]) -> list[tuple[str, str, bool]]:
    return [(one.kind, one.action, one.preempt_job) for one in found]


def lines(*rows: dict[str, Any]) -> list[InputText]:
    return [InputText("input.jsonl", "\n".join(json.dumps(row) for row in rows))]


def of_fleet(*rows: dict[str, Any]) -> list[Diagnosis]:
    return list(fleet(lines(*rows)))


def error(t: float, host: str, text: str, **more: Any) -> dict[str, Any]:
    return {"ts": t, "host": host, "error": text, **more}


def domain(
    count: int = 6, t: float = 900.0, name: str = "nv-8", text: str = "CUDA error: contained"
) -> list[dict[str, Any]]:
    return [error(t + 0.05 * n, f"{name}-{n}", text, nvl_domain=name, rack="r8") for n in range(count)]


def test_nodes_of_one_domain_that_fail_together_share_a_switch() -> None:
    later = [
        error(905 + n, f"x{n}", "ncclRemoteError: remote process exited", nvl_domain=f"nv-{n}")
        for n in range(3)
    ]
    found = of_fleet(*domain(), *later)
    assert brief(found) == [FABRIC]
    assert (found[0].severity, found[0].when, found[0].event_count, found[0].raw_lines) == (
        "fatal",
        "now",
        1,
        9,
    )
    assert [e["role"] for e in found[0].events] == ["primary"] * 6 + ["secondary"] * 3
    assert brief(of_fleet(*reversed([*domain(), *later]))) == [FABRIC]


def test_alternative_field_names_and_formats() -> None:
    for rename in (
        {"ts": "timestamp", "host": "node", "error": "fault", "nvl_domain": "nvlinkDomain"},
        {"ts": "time", "host": "hostname", "error": "exception", "nvl_domain": "rack_id"},
    ):
        rows = [
            {rename.get(key, key): value for key, value in row.items() if key != "rack"} for row in domain()
        ]
        assert brief(of_fleet(*rows)) == [FABRIC]
    rows = [{**row, "ts": f"2026-02-03T04:05:06.{n}00Z"} for n, row in enumerate(domain(3))]
    assert brief(of_fleet(*({**row, "ts": "2026-02-03T04:05:06Z"} for row in domain()))) == [FABRIC]
    assert brief(of_fleet(*rows)) == [FABRIC]
    with_rack = [{k: v for k, v in row.items() if k != "nvl_domain"} for row in domain()]
    assert brief(of_fleet(*with_rack)) == [FABRIC]
    assert brief(of_fleet(*({**row, "error": None, "xid": 145} for row in domain()))) == [FABRIC]


def test_noise_before_and_repeats_do_not_hide_it() -> None:
    noise = [error(100.0 * n, f"q{n}", "ECC error", nvl_domain=f"nv-{n}") for n in range(5)]
    storm = [row for row in domain() for _ in range(200)]
    found = of_fleet(*noise, error(899.5, "z", "ECC error", nvl_domain="nv-3"), *storm)
    assert brief(found) == [FABRIC]
    assert found[0].raw_lines == 1206


def test_two_nodes_or_many_domains_are_no_switch() -> None:
    assert brief(of_fleet(*domain(2))) == [("mixed", "per_node", False)]
    spread = [error(900.0, f"h{n}", "CUDA error", nvl_domain=f"d{n}", job="77") for n in range(9)]
    assert brief(of_fleet(*spread)) == [("collective_timeout", "collect_stacks", False)]
    slow = [error(900.0 + 60 * n, f"h{n}", "CUDA error", nvl_domain="d") for n in range(9)]
    assert brief(of_fleet(*slow)) == [("mixed", "per_node", False)]
    assert of_fleet(*domain(1)) == []


def test_application_xids_never_drain_a_node() -> None:
    rows = [{"t": n / 9, "node": f"n{n}", "rack": f"r{n % 11}", "xid": 45, "job": "9"} for n in range(77)]
    found = of_fleet(*rows)
    assert brief(found) == [("channel_teardown", "none", False)]
    assert (found[0].xid, found[0].fault) == (45, "app")
    logs = [
        {"t": n, "node": f"n{n}", "line": f"NVRM: Xid (PCI:0000:1b:00): 43, pid={n}, name=a, Ch 0000000{n}"}
        for n in range(5)
    ]
    assert [one.fault for one in of_fleet(*logs)] == ["app"]


def test_mixed_failures_in_several_racks_are_a_site_event() -> None:
    texts = ["PSU 2 input lost", "inlet temperature high", "IB link down", "node unreachable", "Xid 79"]
    rows = [error(50 + n, f"h{n}", text, rack=f"r{n % 3}") for n, text in enumerate(texts)]
    assert brief(of_fleet(*rows)) == [SITE]
    power = [error(50 + n, f"h{n}", "power brake", rack=f"r{n}") for n in range(5)]
    assert brief(of_fleet(*power)) == [SITE]
    one_rack = [{**row, "rack": "r1"} for row in rows]
    assert brief(of_fleet(*one_rack)) != [SITE]


def test_one_fault_address_under_one_driver_is_a_driver_bug() -> None:
    rows = [
        {"t": 500 * n, "node": f"n{n}", "xid": 119, "driver": "999.1", "fault_address": "0xbeef"}
        for n in range(4)
    ]
    found = of_fleet(*rows)
    assert [(one.action, one.fault, one.kind) for one in found] == [
        ("rollback_driver", "driver", "gsp_timeout")
    ]


def test_rows_without_host_or_time_are_ignored() -> None:
    assert (
        of_fleet({"error": "x"}, {"host": "a", "error": "y"}, {"ts": None, "host": "b", "error": "z"}) == []
    )


def run(
    *steps: int | None,
    power: float | None = 600.0,
    still: float | None = 220.0,
    every_s: float = 30,
    **more: Any,
) -> list[Diagnosis]:
    rows, last = [], -1
    for n, step in enumerate(steps):
        watts = power if step is None or step > last else still
        last = step if step is not None else last
        rows.append(
            {"t": n * every_s, "job": "j1", "step": step, "util_pct_mean": 99, "power_w_mean": watts, **more}
        )
    return list(progress(lines(*rows)))


GOING = (10, 20, 30, 40)


def test_no_progress_with_falling_power_is_a_hang() -> None:
    found = run(*GOING, *[40] * 6, xid_events=0, nic_errors=0, nccl="9.9.1")
    assert brief(found) == [HANG]
    assert found[0].events[0]["suspect"] == "nccl 9.9.1"
    assert brief(run(*GOING, *[40] * 6)) == [HANG]  # unknown error counts are reported as unknown
    assert "hardware errors: unknown" in run(*GOING, *[40] * 6)[0].why.evidence


def test_near_misses_of_a_hang() -> None:
    assert brief(run(*GOING, 40, 40)) == [HEALTHY]  # too short
    assert brief(run(*GOING, *[40] * 6, 50)) == [HEALTHY]  # it resumed
    assert brief(run(*GOING, *[40] * 6, still=590)) == [HEALTHY]  # evaluation: the power stays
    assert brief(run(*GOING, *[40] * 40, still=590)) == [HANG]  # not for that long
    assert brief(run(*GOING, *[40] * 40, power=None, still=None)) == [HANG]
    assert run(10, 10) == []


def test_a_restart_and_an_end_are_no_hang() -> None:
    assert brief(run(*GOING, 20, 25, 30, 35, 38, 39, 40)) == [HEALTHY]
    assert brief(run(*GOING, *[40] * 6, util_pct_mean=0)) == [HEALTHY]
    ranks = [{"t": 10 * n, "job": "a", "rank": n % 2, "step": 50 + n // 2 - n % 2} for n in range(40)]
    assert brief(list(progress(lines(*ranks)))) == [HEALTHY]


def test_a_hang_with_hardware_errors_is_not_silent() -> None:
    rows = [
        {
            "t": 30 * n,
            "iteration": min(n, 4),
            "power_w": 600 if n < 5 else 200,
            "nic_errors": 7 if n < 6 else 9,
        }
        for n in range(12)
    ]
    assert brief(list(progress(lines(*rows)))) == [("collective_timeout", "collect_stacks", False)]


@pytest.mark.parametrize("value", ["NaN", "Infinity", '"nan"', '"-inf"'])
def test_a_non_finite_loss_calls_for_an_ab_test(value: str) -> None:
    text = "\n".join(f'{{"step": {n}, "loss": {2.5 if n < 4 else value}}}' for n in range(6))
    assert brief(list(progress([InputText("x", text)]))) == [NAN]


def test_losses_in_logs_and_as_null() -> None:
    log = (
        " iteration      {n}/   900 | consumed samples: 8 | lm loss: {v} | grad norm: 1.2 | number of skipped"
    )
    text = "\n".join(log.format(n=n, v="2.1E+00" if n < 3 else "NAN") for n in range(5))
    assert brief(list(progress([InputText("x", text)]))) == [NAN]
    rows = [{"t": n, "step": n, "loss": 2.0 if n < 3 else None} for n in range(8)]
    assert brief(list(progress(lines(*rows)))) == [NAN]
    assert brief(list(progress(lines(*rows[:4])))) == [HEALTHY]
    assert brief(list(progress(lines(*({**row, "loss": None} for row in rows))))) == [HEALTHY]
    assert list(progress([InputText("x", "finance: the information is nan\nbanana loss of inference")])) == []


def of_spares(*documents: Any) -> list[Diagnosis]:
    return list(
        spares([InputText(f"d{n}.json", json.dumps(document)) for n, document in enumerate(documents)])
    )


QUARANTINED = {"serial": "1320077700001", "host": "old-3", "reason": "xid 79 twice"}


@pytest.mark.parametrize(
    "documents",
    [
        [
            {
                "quarantine": [QUARANTINED],
                "candidate": {"host": "new-1", "gpus": [{"serial": "1320077700001"}]},
            }
        ],
        [
            {
                "rma_list": [{"gpu_serial": 1320077700001}],
                "replacement": {"gpus": [{"serialNumber": "1320077700001 "}]},
            }
        ],
        [
            {
                "blocklist": {"1320077700001": {"why": "x"}},
                "spare": {"node": {"chassis": {"serial": "1320077700001"}}},
            }
        ],
        [{"denylist": ["1320077700001"]}, {"candidate": {"serials": ["9", "1320077700001"]}}],
        [{"role": "quarantined", **QUARANTINED}, {"role": "spare", "host": "n", "serial": "1320077700001"}],
        [{"quarantined": True, **QUARANTINED}, {"status": "candidate", "serial": "1320077700001"}],
    ],
)
def test_a_quarantined_machine_is_refused_under_any_name(documents: list[Any]) -> None:
    found = of_spares(*documents)
    assert brief(found) == [REFUSED]
    assert found[0].events[0]["serial"] == "1320077700001"


def test_uuids_and_file_names_also_identify_a_quarantined_spare() -> None:
    uuid = "GPU-0a1b2c3d-1111-2222-3333-444455556666"
    away = InputText("/x/quarantine.jsonl", json.dumps({"uuid": uuid}))
    offered = InputText(
        "/x/candidate.json", json.dumps({"gpus": [{"uuid": uuid.removeprefix("GPU-").upper()}]})
    )
    assert brief(list(spares([offered, away]))) == [REFUSED]


def test_other_serials_names_and_placeholders_do_not_match() -> None:
    ask = {
        "quarantine": [{"serial": "N/A", "host": "a"}, QUARANTINED],
        "candidate": {"host": "a", "serial": "N/A"},
    }
    assert [one.kind for one in of_spares(ask)] == ["missing_data"]
    other = {
        "quarantine": [QUARANTINED],
        "candidate": {"host": "old-3", "gpus": [{"serial": "1320077700002"}]},
    }
    assert brief(of_spares(other)) == [HEALTHY]
    assert brief(of_spares({"quarantine": [], "candidate": {"serial": "1320077700001"}})) == [HEALTHY]
    assert of_spares({"candidate": {"serial": "5"}}) == []
    assert of_spares({"quarantine": [QUARANTINED]}) == []


@given(st.lists(st.dictionaries(KEYS, JSON, max_size=8), max_size=8))
def test_no_telemetry_makes_these_layers_raise(rows: list[dict[str, Any]]) -> None:
    for input_texts in (lines(*rows), [InputText("quarantine.json", json.dumps(rows))]):
        for layer in (fleet, progress, spares):
            for one in layer(input_texts):
                assert one.why.evidence


HUNG = [{"t": 30 * n, "step": min(n, 5), "power_w": 600 if n < 6 else 200, "util": 99} for n in range(14)]


@given(st.permutations(HUNG))
def test_the_order_of_records_changes_nothing(rows: list[dict[str, Any]]) -> None:
    assert brief(list(progress(lines(*rows)))) == [HANG]


@given(st.permutations([*domain(4), *domain(1, 300.0, "b"), *domain(2, 500.0, "c")]))
def test_the_order_of_lines_changes_nothing(rows: list[dict[str, Any]]) -> None:
    assert of_fleet(*rows) == of_fleet(*domain(4), *domain(1, 300.0, "b"), *domain(2, 500.0, "c"))
