"""docs/reference/limits.md states the limits that the code has."""

import re
from importlib import import_module
from pathlib import Path

import pytest

PAGE = Path(__file__).parents[2] / "docs" / "reference/limits.md"
UNITS = {"KiB": 1 << 10, "MiB": 1 << 20, "GiB": 1 << 30, "GB": 10**9, "minutes": 60}
READER = "gridctl.ports.recording.reader"

#: The beginning of a row -> its numbers in order, as a module followed by its constants.
ROWS = {
    "Compressed input": "gridctl.ports.compressed UNPACKED_FREE_BYTES RATIO_MAX GZIP_RATIO_MAX",
    "Window of xz": "gridctl.ports.compressed WINDOW_BYTES_MAX",
    "diagnose: files": "gridctl.ports.inputs FILES_MAX",
    "Pipes and": "gridctl.ports.inputs SPOOL_BYTES_MAX",
    "A line of a log": "gridagent.signals.lines LINE_CHARS_MAX",
    "A JSON value": "gridctl.model.health.diagnosis WHOLE_CHARS_MAX",
    "Recording: its header": f"{READER} DOCUMENT_BYTES_MAX",
    "Nodes of a recording": f"{READER} NODES_MAX GPUS_MAX NAME_CHARS_MAX",
    "A record": f"{READER} LINE_BYTES_MAX TIME_MAX_S",
    "Lines in a row": f"{READER} SKIPPED_IN_A_ROW_MAX",
    "Rows of replay": "gridctl.cli.commands.replay ROWS_MAX",
    "Forecasts": "gridctl.replay.forecast_score NODE_DAYS_MAX DAYS_MAX",
    "simulate:": "gridctl.cli.commands.simulate NODE_HOURS_MAX",
    "Nodes x nodes": "gridctl.cli.commands.simulate PLAN_SIZE_MAX",
    "TOML file": "gridagent.common.toml_text FILE_BYTES_MAX LINES_MAX ITEMS_MAX DEPTH_MAX WORD_CHARS_MAX",
    "Hostlist": "gridctl.model.cluster.hostlist NAMES_MAX NAME_CHARS_MAX TEXT_CHARS_MAX",
    "Hostlists of one reply": "gridctl.model.cluster.hostlist MENTIONS_MAX",
    "Number": "gridctl.cli.app NUMBER_MAX",
    "Filter": "gridctl.model.filter.parser TEXT_MAX DEPTH_MAX gridctl.model.filter.terms REGEX_MAX",
    "SQL": "gridctl.history.query.nesting DEPTH_MAX gridctl.history.query.reader MEMORY_MAX",
    "A query from": "gridctl.control.hosted.calls QUERY_S"
    " gridctl.control.hosted.workers ANSWER_BYTES_MAX MEMORY_BYTES_MAX WORKERS_MAX",
    "A rank's output": "gridagent.output.recorder PARTS_MAX PART_BYTES _BYTES_PER_S FOLDER_BYTES_MAX"
    " FILES_MAX _FREE_BYTES_MIN",
    "One answer": "gridagent.wire.output LINES_MAX gridagent.output.store _ANSWER_BYTES_MAX LINE_BYTES_MAX",
    "A note": "gridctl.control.incidents.actions REASON_BYTES_MAX VALUE_CHARS_MAX",
    "A silence": "gridctl.control.incidents.notifier SILENCE_MAX_S",
    "JSON in": "gridagent.common.nesting DEPTH_MAX CONTAINERS_MAX",
    "Request to the controller": "gridctl.control.api.server BODY_BYTES_MAX",
    "Request to an agent": "gridagent.api BODY_BYTES_MAX FILE_BYTES_MAX",
    "Request to join": "gridctl.trust.join_server BODY_BYTES_MAX",
    "Refused joins": "gridctl.trust.refusals RECORDS_MAX WINDOW_S",
    "Refusals of one address": "gridctl.trust.refusals PROMPT_MAX WINDOW_S",
    "Agent: a line": "gridagent.telemetry.logs.cursor LINE_BYTES_MAX",
    "The agent's spool": "gridagent.home SPOOL_BYTES_MAX",
    "A message": "gridagent.local.framing FRAME_BYTES_MAX",
    "One [guest]": "gridagent.users.allowance CONNECTIONS_MAX REQUESTS_MAX FRAME_BYTES_MAX"
    " gridagent.users.claims MESSAGE_BYTES_MAX",
    "All guests": "gridagent.users.allowance ALL_CONNECTIONS_MAX",
    "Steps that": "gridagent.users.allowance STEPS_MAX",
    "A [user]": "gridagent.checkpoint.server GUEST_CONNECTIONS_MAX GUEST_MESSAGE_BYTES_MAX",
    "An archive of evidence": "gridctl.ports.archive BYTES_MAX",
}


def numbers(text: str, units: dict[str, int] = UNITS) -> list[float]:
    found = re.findall(r"([0-9]+(?:,[0-9]{3})*(?:e[0-9]+)?) ?(\w*)", text)
    return [float(digits.replace(",", "")) * units.get(unit, 1) for digits, unit in found]


def constants(names: str) -> list[float]:
    values: list[float] = []
    for word in names.split():
        if "." in word:
            module = import_module(word)
        else:
            value = getattr(module, word)
            values += numbers(value) if isinstance(value, str) else [value]
    return values


def table() -> list[list[str]]:
    lines = re.sub(r"[*`]", "", PAGE.read_text(encoding="utf-8")).splitlines()
    return [line.strip("| ").split(" | ") for line in lines if line.startswith("| ")][1:]


def test_every_row_states_its_constants() -> None:
    for (what, limit, _), (beginning, names) in zip(table(), ROWS.items(), strict=True):
        assert what.startswith(beginning)
        units = {**UNITS, "days": 86400} if names.endswith("_S") else UNITS
        assert numbers(limit, units) == constants(names), what


@pytest.mark.parametrize(
    ("agent", "gridctl"),
    [
        (
            "HEADER_BYTES_MAX LINE_BYTES_MAX TIME_MAX_S",
            f"{READER} DOCUMENT_BYTES_MAX LINE_BYTES_MAX TIME_MAX_S",
        ),
        ("UNPACKED_FREE_BYTES GZIP_RATIO_MAX", "gridctl.ports.compressed UNPACKED_FREE_BYTES GZIP_RATIO_MAX"),
    ],
)
def test_the_agent_reads_recordings_within_the_same_limits(agent: str, gridctl: str) -> None:
    assert constants(f"gridagent.telemetry.replay {agent}") == constants(gridctl)
