"""The limits on input. `{MODULE CONSTANT}` and `{MODULE CONSTANT in UNIT}` stand for the code's values."""

# ruff: noqa: E501

import re
from importlib import import_module

_UNITS = {"KiB": 1 << 10, "MiB": 1 << 20, "GiB": 1 << 30, "minutes": 60, "days": 86_400}

_PAGE = """\
# Limits

The limits are above what real fleets bring, and none needs configuring. What exceeds one is refused or skipped with a message that names it.
A refusal exits with code 2 unless the table says otherwise. A command that runs out of memory for another reason says so and exits with code 1.

| What | Limit | Beyond it |
|---|---|---|
| **Compressed input** of `diagnose` and `replay` | any stretch unpacks to {gridctl.ports.compressed UNPACKED_FREE_BYTES in MiB} plus {gridctl.ports.compressed RATIO_MAX} times its size (gzip, and the members of tar and zip: {gridctl.ports.compressed GZIP_RATIO_MAX} times) | refused; unpack a genuine file first |
| Window of xz or zstd | {gridctl.ports.compressed WINDOW_BYTES_MAX in MiB} | the same |
| **`diagnose`**: one dump of the flight recorder, or one trace | {gridctl.ports.inputs WHOLE_BYTES_MAX in MiB}; loading a dump may take {gridctl.ports.dumps LOAD_S_MAX} s and {gridctl.ports.dumps MEMORY_BYTES_MAX in MiB}; of a trace, the first {gridctl.ports.traces ROWS_MAX} steps of ranks are read | that file is reported as `missing_data` |
| **`diagnose`**: files, also in folders and archives | {gridctl.ports.inputs FILES_MAX} | refused |
| Pipes and unpacked archives, together | {gridctl.ports.inputs SPOOL_BYTES_MAX in GiB} | refused; files on disk have no limit |
| A line of a log | {gridagent.common.signals.lines LINE_CHARS_MAX} characters | its beginning is read; a line of over 256 KiB is reported as missing data |
| A JSON value in the input | {gridctl.model.health.diagnosis WHOLE_CHARS_MAX in MiB} | reported as missing data |
| **Recording**: its header, and its ground-truth file | {gridctl.ports.recording.reader DOCUMENT_BYTES_MAX in MiB} each | refused |
| Nodes of a recording | {gridctl.ports.recording.reader NODES_MAX}, with {gridctl.ports.recording.reader GPUS_MAX} GPUs each and names of {gridctl.ports.recording.reader NAME_CHARS_MAX} characters | refused; a record with a longer name is skipped |
| A record | {gridctl.ports.recording.reader LINE_BYTES_MAX in MiB}, and a time within {gridctl.ports.recording.reader TIME_MAX_S} s of the start | skipped and counted; the agent's `replay:` source stops and says why |
| Lines in a row that are no records | {gridctl.ports.recording.reader SKIPPED_IN_A_ROW_MAX} | refused |
| Rows of `replay` as a table, CSV or YAML | {gridctl.cli.commands.replay ROWS_MAX} | refused; `-o json` has no limit |
| Forecasts that `detect score` scores | {gridctl.replay.forecast_score NODE_DAYS_MAX} node-days, {gridctl.replay.forecast_score DAYS_MAX} days | a warning; detection is still scored |
| **`simulate`**: nodes x hours | {gridctl.cli.commands.simulate NODE_HOURS_MAX} | refused |
| Nodes x nodes x hours x `--times`, the second factor at least 64 | {gridctl.cli.commands.simulate PLAN_SIZE_MAX} | refused |
| **TOML file** | {gridagent.common.toml_text FILE_BYTES_MAX in MiB}, {gridagent.common.toml_text LINES_MAX} lines, {gridagent.common.toml_text ITEMS_MAX} keys and values, {gridagent.common.toml_text DEPTH_MAX} levels, a key or number of {gridagent.common.toml_text WORD_CHARS_MAX} characters | refused |
| **Hostlist** | {gridctl.model.cluster.hostlist NAMES_MAX} nodes, names of {gridctl.model.cluster.hostlist NAME_CHARS_MAX} characters, {gridctl.model.cluster.hostlist TEXT_CHARS_MAX in MiB} of text | refused |
| Hostlists of one reply of Slurm | {gridctl.model.cluster.hostlist MENTIONS_MAX} mentions of nodes | the reply is rejected |
| **Number** on the command line, except `--seed` | {gridctl.cli.app NUMBER_MAX}; `-h` shows narrower ranges | refused, as is `nan` |
| **Filter** (`--where`, the console) | {gridctl.model.filter.parser TEXT_MAX} characters, {gridctl.model.filter.parser DEPTH_MAX} levels, a regex of {gridctl.model.filter.terms REGEX_MAX} characters | refused |
| **SQL** | {gridctl.history.query.reader DEPTH_MAX} levels of brackets, {gridctl.history.query.reader MEMORY_MAX} of memory | the query fails, code 1 |
| A query from a [context](../security/people-and-tenants.md) | {gridctl.control.hosted.calls QUERY_S} s, an answer of {gridctl.control.hosted.workers ANSWER_BYTES_MAX in MiB}, {gridctl.control.hosted.workers MEMORY_BYTES_MAX in GiB} of memory; {gridctl.control.hosted.workers WORKERS_MAX} at once, half of them for one person | see [the history](../operate/history.md) |
| **A rank's output** on a node | the last {gridagent.node.output.recorder PARTS_MAX} files of {gridagent.node.output.recorder PART_BYTES in MiB} of each process, {gridagent.node.output.recorder _BYTES_PER_S in MiB}/s; for each user {gridagent.node.output.recorder FOLDER_BYTES_MAX in MiB} and {gridagent.node.output.recorder FILES_MAX} files, for a week; as much for all former nodes of a launched job; none with under {gridagent.node.output.recorder _FREE_BYTES_MIN in MiB} free | the oldest is dropped; a gap is marked |
| One answer of `gridctl logs` | {gridagent.wire.output LINES_MAX} lines or {gridagent.node.output.store _ANSWER_BYTES_MAX in MiB} from each node, lines of {gridagent.node.output.store LINE_BYTES_MAX in KiB} | the newest are shown |
| A note on an incident | {gridctl.control.incidents.actions REASON_BYTES_MAX in KiB}; a link or name {gridctl.control.incidents.actions VALUE_CHARS_MAX} characters | refused, code 3 |
| A silence | {gridctl.control.incidents.notifier SILENCE_MAX_S in days} | refused, code 3 |
| **JSON** in a request or recording | {gridagent.common.nesting DEPTH_MAX} levels, {gridagent.common.nesting CONTAINERS_MAX} arrays and objects | HTTP 4xx; in a recording, as for its size |
| Request to the controller | {gridctl.control.api.server BODY_BYTES_MAX in MiB} | HTTP 413 |
| Request to an agent | {gridagent.node.api BODY_BYTES_MAX in MiB}; a checkpoint's file {gridagent.node.api FILE_BYTES_MAX in MiB} | HTTP 413 |
| Request to join or renew | {gridctl.trust.join_server BODY_BYTES_MAX in KiB} | HTTP 413 |
| Refused joins and renewals in the journal | {gridctl.trust.refusals RECORDS_MAX} in {gridctl.trust.refusals WINDOW_S in minutes} | one record sums up the rest, by address and reason, when the period or the controller ends |
| Refusals of one address | {gridctl.trust.refusals PROMPT_MAX} in {gridctl.trust.refusals WINDOW_S in minutes} | its further refusals wait 1 s and have HTTP 429; valid requests are never delayed |
| **Agent**: a line of a followed log | {gridagent.node.telemetry.logs.cursor LINE_BYTES_MAX in KiB} | cut |
| The agent's spool | {gridagent.common.home SPOOL_BYTES_MAX in MiB}, or `spool_bytes_max` | the oldest records are dropped |
| A message from a training process | {gridagent.common.local.framing FRAME_BYTES_MAX in MiB} | its connection is closed |
| One [guest](../security/people-and-tenants.md) of an agent | {gridagent.node.users.allowance CONNECTIONS_MAX} connections or sessions, {gridagent.node.users.allowance REQUESTS_MAX} open requests, replies of {gridagent.node.users.allowance FRAME_BYTES_MAX in MiB}, other messages of {gridagent.node.users.claims MESSAGE_BYTES_MAX in KiB} | the connection is closed, and the process is told why |
| All guests of an agent | {gridagent.node.users.allowance ALL_CONNECTIONS_MAX} connections | the same |
| Steps that a guest reports at once | {gridagent.node.users.allowance STEPS_MAX} | older ones are dropped |
| A [user](../security/people-and-tenants.md) of a node's checkpoint server | {gridagent.node.checkpoint.server GUEST_CONNECTIONS_MAX} connections, messages of {gridagent.node.checkpoint.server GUEST_MESSAGE_BYTES_MAX in MiB} | the connection is closed, and the checkpoint is missed |
| An archive of evidence, packed or unpacked | {gridctl.ports.archive BYTES_MAX in GiB} | rejected |
"""


def page() -> str:
    return re.sub(r"\{([\w.]+) (\w+)(?: in (\w+))?\}", lambda found: _value(*found.groups()), _PAGE)


def _value(module: str, name: str, unit: str | None) -> str:
    value = getattr(import_module(module), name)
    if isinstance(value, str):
        return value
    return f"{value / _UNITS[unit]:,.12g} {unit}" if unit else f"{value:,.16g}".replace(",000" * 5, "e15")
