"""For any input, diagnosis is deterministic, valid and crash-free; more evidence never lowers severity."""

import unicodedata

import msgspec
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from gridctl.diagnose.hardware import devices
from gridctl.model.health.diagnosis import Diagnosis, InputText
from gridctl.model.health.findings import SEVERITIES
from gridctl.rules.hardware import hardware
from gridctl.rules.tables import PREEMPT, WHEN
from support.samples.hardware_lines import FORMS, PCI, TEXTS, lines
from support.work import lines_run

#: These retract evidence: events before a boot, or marked as resolved, no longer count.
TAKES_BACK = ("Linux version", "-- Reboot", "to 0x0", "AER: device recovery", ": {n}, x", "cool", "normal")

json_keys = st.sampled_from(
    "pci uuid xid gpu index t v line source probe state incidents history remapped_rows before after host "
    "value nvlink_links_active fabric_state fabric_status p2p expected_busbw_gb busbw_gb body".split()
)
json_values = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False) | st.text(max_size=8),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(json_keys, inner, max_size=6),
    max_leaves=25,
)


texts = st.one_of(st.lists(lines(), max_size=25).map("\n".join), st.text(max_size=300))


def diagnosed(*texts: str) -> list[Diagnosis]:
    return list(devices([InputText(f"input.{index}", text) for index, text in enumerate(texts)]))


@settings(suppress_health_check=[HealthCheck.too_slow], deadline=None)
@given(st.lists(texts, min_size=1, max_size=3))
def test_no_text_crashes_and_every_diagnosis_is_valid(inputs: list[str]) -> None:
    found = diagnosed(*inputs)
    for diagnosis in found:
        assert diagnosis.when in WHEN
        assert diagnosis.why.rule
        assert diagnosis.why.source
        assert not any(unicodedata.category(c) == "Cc" for line in diagnosis.why.evidence for c in line)
        assert not diagnosis.preempt_job or diagnosis.severity in ("critical", "fatal")
    assert msgspec.json.encode(found) == msgspec.json.encode(diagnosed(*inputs))


@settings(deadline=None)
@given(json_values)
def test_no_document_crashes(value: object) -> None:
    text = msgspec.json.encode(value).decode()
    diagnosed(text)
    diagnosed(f"[ 1.0] x\n{text}\n{text}")


@settings(deadline=None)
@given(st.lists(lines(), max_size=12), st.lists(lines(), max_size=4))
def test_more_log_lines_never_lower_the_highest_severity(first: list[str], more: list[str]) -> None:
    log = [line for line in [*first, *more] if line.startswith("[ ") and "NVRM: " in line]
    log = [line for line in log if not any(word in line for word in TAKES_BACK)]
    less = [line for line in log if line in first]

    def worst(found: list[Diagnosis]) -> int:
        return max((SEVERITIES.index(diagnosis.severity) for diagnosis in found), default=0)

    assert worst(diagnosed("\n".join(log))) >= worst(diagnosed("\n".join(less)))


@pytest.mark.parametrize("form", FORMS)
def test_work_grows_no_faster_than_the_log(form: str) -> None:
    def cost(count: int) -> int:
        words = [
            {"n": n, "pci": PCI[n % len(PCI)], "name": f"job{n}", "text": TEXTS[n % 9]} for n in range(count)
        ]
        text = "\n".join(f"[ {n}.5] " * (n % 3) + form.format(**word) for n, word in enumerate(words))
        return lines_run(lambda: diagnosed(text))

    cost(10)  # loads the rules
    assert cost(400) < 16 * cost(50)


def test_every_rule_is_valid_and_has_a_source() -> None:
    for rule in hardware().rules.values():
        assert rule.preempt in PREEMPT
        assert rule.source
        assert rule.preempt == "no" or rule.when == "now"
    assert {row.rule for row in hardware().switches.values()} <= set(hardware().rules)
