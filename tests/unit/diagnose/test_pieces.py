"""Reading a log in pieces gives the same diagnosis as reading it whole."""

import io
import json
import sys
import tracemalloc
from pathlib import Path

import msgspec
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from gridctl.diagnose import LAYERS, diagnose
from gridctl.diagnose.input import json_docs
from gridctl.diagnose.input.text import all_lines, lines_of, lines_with
from gridctl.errors import ConfigError
from gridctl.model.health import diagnosis
from gridctl.model.health.diagnosis import InputText
from gridctl.ports import inputs as opened
from gridctl.ports.inputs import open_inputs, whole_lines
from support.marks import first_in_ci
from support.samples.log_lines import (
    LITERALS,
    NOISE,
    in_pieces,
    lines,
)

MARKS = {b"\xff\xfe\0\0": "utf-32", b"\0\0\xfe\xff": "utf-32", b"\xff\xfe": "utf-16", b"\xfe\xff": "utf-16"}


texts = st.lists(lines, max_size=40).map("\n".join)


@settings(suppress_health_check=[HealthCheck.too_slow], deadline=None)
@given(st.lists(st.tuples(texts, st.sets(st.integers(0, 60))), min_size=1, max_size=3))
def test_every_layer_gives_the_same_result_for_pieces_as_for_the_whole(
    inputs: list[tuple[str, set[int]]],
) -> None:
    whole = [InputText(f"rank_{n}.quarantine", text) for n, (text, _) in enumerate(inputs)]
    cut = [msgspec.structs.replace(m, text=in_pieces(t, c)) for m, (t, c) in zip(whole, inputs, strict=True)]
    assert msgspec.json.encode(diagnose(cut)) == msgspec.json.encode(diagnose(whole))


def test_the_sample_lines_trigger_every_line_based_layer() -> None:
    """Otherwise the comparison above would check nothing for that layer."""
    texts = ["\n".join(LITERALS), *LITERALS]
    awake = {layer.__name__ for layer in LAYERS if any(list(layer([InputText("m", t)])) for t in texts)}
    assert awake >= {"nccl", "nic", "rdma", "torch_log", "flight_recorder", "slurm", "slurmstepd"}
    assert awake >= {"progress", "checkpoint_files", "checkpoint_facts"}


@given(st.text(alphabet="ab\n{é"), st.sets(st.integers(0, 20)))
def test_the_lines_are_those_of_the_whole(text: str, cuts: set[int]) -> None:
    input_text = InputText("m", in_pieces(text, cuts))
    assert list(all_lines(input_text)) == list(lines_of(text))
    assert list(lines_with(input_text, "a", "é")) == [n for n in lines_of(text) if "a" in n or "é" in n]
    assert input_text.head(5) == text[:5]
    assert input_text.whole() == text


@given(st.binary(max_size=200) | st.text(alphabet="aé€😀\n\ufeff").map(str.encode), st.integers(1, 40))
def test_byte_blocks_decode_like_the_whole_input(raw: bytes, size: int) -> None:
    pieces = list(whole_lines(raw[at : at + size] for at in range(0, len(raw), size)))
    marked = next((name for mark, name in MARKS.items() if raw.startswith(mark)), "utf-8-sig")
    assert "".join(pieces) == raw.decode(marked, errors="replace").replace("\0", "")
    assert all(piece.endswith("\n") for piece in pieces[:-1])
    assert all(pieces)


@pytest.mark.parametrize("large", [False, True])
@pytest.mark.parametrize(
    ("begin", "encoding"),
    [
        ("", "utf-16"),
        ("\ufeff", "utf-16-be"),
        ("", "utf-16-le"),  # no BOM: it is ASCII once the NULs are removed
        ("", "utf-32"),
        ("", "utf-8-sig"),
        ("\0" * 512, "utf-8"),  # what a crash leaves in a file
        ("\x1b[32m", "utf-8"),
        ("\x1b[m", "utf-16"),
    ],
)
def test_a_lost_gpu_is_detected_in_any_encoding_and_colour(
    begin: str, encoding: str, large: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if large:
        monkeypatch.setattr(opened, "HELD_BYTES", 10)
        monkeypatch.setattr(opened, "_BLOCK_BYTES", 64)
    lost = "\x1b[0m\x1b[33mNVRM: \x1b[0mXid (PCI:0000:3b:00): 79, pid=1, GPU has fallen off the bus."
    path = tmp_path / "dmesg.txt"
    path.write_bytes(f"{begin}[  1.0] {lost}\r\n[  2.0] usb 1-1: new device\r\n".encode(encoding))
    with open_inputs([path]) as given:
        (found,) = diagnose(given)
    assert (found.kind, found.xid, found.pci, found.raw_lines) == ("gpu_lost", 79, "0000:3b:00.0", 1)


class Inputs:
    """Input files, with tiny size limits that force reading in pieces."""

    def __init__(self, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self._folder = folder
        monkeypatch.setattr(opened, "HELD_BYTES", 10)
        monkeypatch.setattr(opened, "_BLOCK_BYTES", 64)

    def file(self, text: str) -> Path:
        path = self._folder / "large.log"
        path.write_text(text, encoding="utf-8")
        return path


@pytest.fixture
def inputs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Inputs:
    return Inputs(tmp_path, monkeypatch)


STORM = "\n".join(f"[ {n}.5] NVRM: Xid (PCI:0000:41:00): 31, pid={n}, name=é, Ch {n}" for n in range(40))


def test_large_files_and_pipes_can_be_read_repeatedly(
    inputs: Inputs, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = inputs.file(STORM)
    with path.open("rb") as redirected:
        for stdin in (io.BytesIO(STORM.encode()), redirected):
            monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(stdin))
            with open_inputs([path, Path("-")]) as given:
                for input_text in given:
                    both = zip(input_text.pieces(), input_text.pieces(), strict=True)
                    assert "".join(one for one, other in both if one == other) == STORM
                assert len(list(given[1].pieces())) > 10
                assert diagnose(given[:1])[0].event_count == 40
            sys.stdin.detach()


def test_a_growing_file_is_read_up_to_its_size_when_opened(inputs: Inputs) -> None:
    path = inputs.file(STORM)
    with open_inputs([path]) as given, path.open("a") as file:
        file.write("\nmore")
        file.flush()
        assert "".join(given[0].pieces()) == STORM


def test_a_pipe_without_temporary_space_is_rejected_with_advice(
    inputs: Inputs, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(**_: object) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(opened.tempfile, "TemporaryFile", full)
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(STORM.encode())))
    with pytest.raises(ConfigError, match="TMPDIR"), open_inputs([Path("-")]):
        pass


@pytest.mark.parametrize("indent", [None, 1])
def test_an_oversized_json_document_is_rejected_with_advice(
    indent: int | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in (diagnosis, json_docs, opened):
        monkeypatch.setattr(module, "WHOLE_CHARS_MAX", 2000)
    rows = [{"t": n, "step": n, "loss": 1.5} for n in range(300)]
    text = json.dumps(rows, indent=indent)
    for form in (text, lambda: whole_lines([text.encode()])):
        (found,) = diagnose([InputText("rows.json", form)])
        assert (found.kind, found.why.rule) == ("missing_data", "reading.too-large")
        assert "one record per line" in found.why.evidence[-1]
    lines = "\n".join(json.dumps(row) for row in rows)
    assert [one.why.rule for one in diagnose([InputText("rows.jsonl", lines)])] == ["progress.well"]


@pytest.mark.costly
@pytest.mark.parametrize("noise", first_in_ci(STORM.split("\n")[0], *NOISE[:2], LITERALS[-1]))
def test_memory_does_not_grow_with_the_log(noise: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Peak memory is the same for a log four times as long: only counts and examples are kept."""
    monkeypatch.setattr("gridctl.diagnose.input.text._HELD_CHARS_MAX", 10_000)
    monkeypatch.setattr("gridctl.diagnose.input.text._SHARE_CHARS_MIN", 0)
    monkeypatch.setattr("gridctl.diagnose.input.normalise._PIECE_CHARS", 10_000)
    monkeypatch.setattr("gridctl.diagnose.unread._LISTED_LINES_MAX", 500)

    def peak_bytes(lines: int) -> int:
        piece = f"{noise}\n" * 500
        tracemalloc.start()
        diagnose([InputText("m", lambda: (piece for _ in range(lines // 500)))])
        peak = tracemalloc.get_traced_memory()[1]
        tracemalloc.stop()
        return peak

    peak_bytes(500)  # tables are loaded once
    assert peak_bytes(8_000) < peak_bytes(2_000) + 200_000
