"""What no reader understood is reported with its file and lines, and rules out an all-clear."""

import random

from gridctl.diagnose import diagnose
from gridctl.diagnose.input.normalise import LONG_LINE_CHARS
from gridctl.model.health.diagnosis import InputText
from gridctl.ports.inputs import open_inputs

QUIET = "[ 1.0] docker0: port 1(veth0) entered disabled state\n[ 2.0] audit: type=1400 apparmor=STATUS\n"
LOST = "[ 9.5] NVRM: Xid (PCI:0000:41:00): 79, pid=0, name=x, GPU has fallen off the bus.\n"
SITE = "rackprobe 2.4\nverdict ...... not fit\n"


def found(**texts):
    return diagnose([InputText(name, text) for name, text in texts.items()])


def test_a_quiet_kernel_log_is_an_all_clear():
    assert [one.kind for one in found(dmesg=f"$ dmesg\n{QUIET}\n[...]\n")] == ["none"]


def test_an_unknown_file_replaces_the_all_clear():
    (one,) = found(dmesg=QUIET, site=SITE)
    assert (one.kind, one.action, one.events) == (
        "missing_data",
        "manual_review",
        [{"file": "site", "lines": "1-2"}],
    )
    assert any("what was understood shows no fault" in line for line in one.why.evidence)


def test_unknown_lines_are_reported_beside_a_fault():
    fault, unread = found(paste=f"{QUIET}{SITE}{LOST}rackprobe 2.5\n")
    assert (fault.kind, unread.kind) == ("gpu_lost", "missing_data")
    assert unread.events == [{"file": "paste", "lines": "3-4,6"}]
    assert "line 4: verdict ...... not fit" in unread.why.evidence


def test_an_unknown_driver_error_is_found_deep_in_a_large_log():
    (one,) = found(dmesg=QUIET * 30_000 + "[ 3.0] NVRM: fatal error in the frobnicator\n" + QUIET)
    assert (one.why.rule, one.severity, one.events[0]["lines"]) == (
        "reading.unknown-errors",
        "warning",
        "60001",
    )


def test_text_around_json_and_unknown_records_are_reported():
    steps = "".join(f'{{"t": {n}, "step": {n}, "loss": 1.5}}\n' for n in range(5))
    assert [one.why.rule for one in found(steps=steps)] == ["progress.well"]
    (one,) = found(steps=f'{steps}{{"psu": "failed"}}\n{{"t": 9, "ste\n')
    assert one.events == [{"file": "steps", "lines": "6-7"}]


def test_an_empty_file_and_a_binary_file_are_reported(tmp_path):
    (tmp_path / "empty").touch()
    (tmp_path / "journal").write_bytes(random.Random(1).randbytes(5000))
    (tmp_path / "quiet").write_text(QUIET)
    with open_inputs([tmp_path]) as given:
        binary, empty = (one.why.evidence[0] for one in diagnose(given))
    assert "journal: it is not text" in binary
    assert empty.endswith("empty has no text")


def test_an_overlong_line_is_reported_and_the_lines_after_it_are_read():
    fault, unread = found(dmesg=f"[ 1.0] {'x ' * LONG_LINE_CHARS}\n{LOST}")
    assert (fault.kind, unread.why.rule) == ("gpu_lost", "reading.damaged")
    assert "line 1 " in unread.why.evidence[0]


def test_a_log_whose_lines_never_repeat_is_still_checked_for_unknown_errors(monkeypatch):
    monkeypatch.setattr("gridctl.diagnose.input.text._EXAMPLE_CHARS_MAX", 1000)
    monkeypatch.setattr("gridctl.diagnose.input.text._SHARE_CHARS_MIN", 0)
    words = ["".join(random.Random(n).choices("ghijkmnopq", k=9)) for n in range(200)]
    unknown = "[ 3.0] NVRM: fatal error in the frobnicator\n"
    (one,) = found(dmesg="".join(f"[ 1.0] docker0: {word}\n" for word in words) + unknown)
    assert (one.why.rule, one.events[0]["lines"]) == ("reading.unknown-errors", "201")
    (one,) = found(dmesg="".join(f"[ 1.0] docker0: {word} failed\n" for word in words) + unknown)
    assert one.why.rule == "reading.damaged"
