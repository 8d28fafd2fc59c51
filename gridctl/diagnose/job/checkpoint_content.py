"""Diagnose checkpoints by their content: file structure, tensor statistics and the steps of their parts.

A torch.save file is a ZIP: without its end record it is truncated, which shows before anything is unpickled.
Equal digests prove the transfer, not the content: weights near zero load fine and are useless. All parts of
a checkpoint must come from one step, chosen by one resolver.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import msgspec

from gridagent.common.plural import plural
from gridagent.common.signals.values import number
from gridctl.diagnose.input.fields import field, key_of, leaves, log_lines, objects_of, ranks_in, words_of
from gridctl.diagnose.input.text import all_lines, sought, understood
from gridctl.diagnose.job.decorations import without_bar
from gridctl.model.health.diagnosis import Diagnosis, InputText
from gridctl.rules.cluster import limits
from gridctl.rules.diagnosis import diagnosis_for_rule

_HEX_LINE = re.compile(
    r"\s*(?P<bytes>(?:0x)?[0-9a-fA-F]{2,4}(?:[ ,]{1,2}(?:0x)?[0-9a-fA-F]{2,4}){0,31})"
    r"(?:\s{2,}\S.*|\s*\|.*\|?)?\s*"
)
_OFFSET = re.compile(r"\s*[0-9a-fA-F]{6,16}(?::|\s{2})\s*")
_ZIP_BEGIN, _ZIP_END = b"PK\x03\x04", b"PK\x05\x06"
_HEX_BYTES_MAX = 1 << 24
_LOAD_ERRORS = re.compile(
    r"(?:(?:[\w.]{0,60}(?:Error|Exception|BadZipFile) ?|what\(\)): +){0,3}"
    r"(?:\[enforce fail at [\w.:]{1,60}\] \. )?(?:"
    r"PytorchStreamReader failed (?:reading zip archive|reading file|locating file)"
    r"|Ran out of input|unexpected EOF(?! while| on)|pickle data was truncated|File is not a zip file"
    r"|failed finding central directory|End-of-central-directory signature not found"
    r"|Error while deserializing header: |storage has wrong (?:byte )?size|Invalid magic number; corrupt"
    r"|invalid load key, |Truncated file|truncated file"
    r"|Unable to (?:synchronously )?open file \(truncated file)"
)
_LOAD_WORDS = sought(
    "PytorchStreamReader failed",
    "Ran out of input",
    "unexpected EOF",
    "pickle data was truncated",
    "not a zip file",
    "central directory",
    "End-of-central-directory",
    "deserializing header",
    "invalid load key",
    "runcated file",
    "storage has wrong ",
    "Invalid magic number",
    "FileNotFoundError",
)
#: The files of sharded checkpoints: torch's, DeepSpeed's and Megatron's.
_PART_MISSING = re.compile(
    r"FileNotFoundError: .{0,600}(?:/\.metadata|\.distcp|_(?:optim|model)_states\.pt|/model_optim_rng\.pt)'"
)
_MISSING_WORDS = sought("checkpoints paths are missing")
_MISSING_PATHS = re.compile(r"The following zero checkpoints paths are missing: \[(.*)")
_QUOTED_PATH = re.compile(r"'([^']{1,4096})'")
_HOSTS_MAX = 4096
_STATISTICS = (
    "abs_mean",
    "mean_abs",
    "absmean",
    "rms",
    "norm",
    "l2",
    "l2_norm",
    "abs_max",
    "max_abs",
    "std",
    "amax",
)
_PARTS = {
    *(
        "metadata",
        "payload",
        "model",
        "optimizer",
        "optim",
        "scheduler",
        "rng",
        "data",
        "dataloader",
        "index",
        "weights",
    ),
    *(
        "params",
        "shards",
        "manifest",
        "state",
        "header",
        "tensors",
        "sampler",
        "scaler",
        "args",
        "config",
        "loaded",
    ),
}
_STEP_NAME = re.compile(r"(?:step|iter(?:ation)?|checkpoint|ckpt)[_=-]?([0-9]{1,12})/?$", re.IGNORECASE)
_STEP_WORDS = {"step", "iteration", "iter", "global"}
_REQUEST_WORDS = {"requested", "request", "wanted", "asked", "target", "want"}
_ROOTS = (
    "metadata payload model optim loaded manifest state params parameter tensor weights stat expected bad"
)
_ROOTS += " suspect head magic first_bytes"
_TENSORS_MAX = 1_000_000


class _Bad(msgspec.Struct):
    names: list[str] = []
    what: list[str] = []
    seen: int = 0


def checkpoint_facts(inputs: Sequence[InputText]) -> Iterator[Diagnosis]:
    """Diagnose dumps, load errors and descriptions of single checkpoints."""
    for input_text in inputs:
        for diagnosis in _hex(input_text):
            understood(input_text)
            yield diagnosis
        yield from _load_error(input_text)
    yield from _missing_shards(inputs)
    bad = _Bad()
    previous: dict[str, float] = {}
    for input_text, document in objects_of(inputs, _ROOTS):
        found = [one for check in (_steps, _length, _ends, _saved_since_suspect) for one in check(document)]
        yield from found
        seen = bad.seen
        if len(previous) < _TENSORS_MAX:
            previous |= _previous_statistics(document)
        for name, values in _tensors(document):
            _tensor(bad, name, values, previous)
        if found or bad.seen > seen:
            understood(input_text)
    if bad.what:
        events = [{"tensor": name} for name in bad.names]
        yield diagnosis_for_rule("checkpoint.tainted", bad.what, events=events)
    elif bad.seen:
        yield diagnosis_for_rule(
            "checkpoint.sane", [f"{plural(bad.seen, 'tensor')} with sane statistics"], event_count=0
        )


def _hex(input_text: InputText) -> Iterator[Diagnosis]:
    """Check a hex dump of a file: xxd, hexdump -C, od or plain byte pairs."""
    data = _bytes(input_text)
    if len(data) < 4:
        return
    event = {"file": input_text.name, "bytes": len(data)}
    if data.startswith(_ZIP_BEGIN):
        if _ZIP_END not in data:
            what = [f"{len(data)} bytes with a ZIP header", "zip end record missing"]
            yield diagnosis_for_rule("checkpoint.truncated", what, events=[event])
        else:
            yield diagnosis_for_rule(
                "checkpoint.whole-zip", [f"{len(data)} bytes of a ZIP with its end record"], event_count=0
            )
    elif len(data) >= 8 and not any(data):
        yield diagnosis_for_rule("checkpoint.truncated", [f"all {len(data)} bytes are zero"], events=[event])
    elif len(data) > 9 and data[8:9] == b"{" and int.from_bytes(data[:8], "little") > len(data) - 8:
        what = [
            f"safetensors header needs {int.from_bytes(data[:8], 'little')} bytes, {len(data) - 8} present"
        ]
        yield diagnosis_for_rule("checkpoint.truncated", what, events=[event])


def _bytes(input_text: InputText) -> bytes:
    """Return the bytes of a hex dump; b"" if the text has anything else but comments."""
    out = bytearray()
    for line in all_lines(input_text):
        if not line.strip() or line.lstrip().startswith(("#", "//", ";", "*")):
            continue
        offset = _OFFSET.match(line)
        match = _HEX_LINE.fullmatch(line[offset.end() :] if offset else line)
        if match is None:
            return b"" if len(out) < 4 or not offset else bytes(out)
        digits = re.sub(r"0x|[ ,]", "", match["bytes"])
        out += bytes.fromhex(digits if len(digits) % 2 == 0 else digits[:-1])
        if len(out) > _HEX_BYTES_MAX:
            break
    return bytes(out)


def _load_error(input_text: InputText) -> Iterator[Diagnosis]:
    first: dict[str, str] = {}
    for line in log_lines(input_text, *_LOAD_WORDS):
        message = without_bar(line).strip()
        for rule, error in (
            ("checkpoint.load-failed", _LOAD_ERRORS),
            ("checkpoint.part-missing", _PART_MISSING),
        ):
            if error.match(message):
                understood(line)
                first.setdefault(rule, message)
    yield from (diagnosis_for_rule(rule, [message]) for rule, message in first.items())


def _missing_shards(inputs: Sequence[InputText]) -> Iterator[Diagnosis]:
    """Diagnose DeepSpeed's lists of missing shards. One that some host does not list exists there."""
    missing: dict[str, set[str]] = {}
    first = ""
    for input_text in inputs:
        for line in log_lines(input_text, *_MISSING_WORDS):
            if (match := _MISSING_PATHS.search(line)) and len(missing) < _HOSTS_MAX:
                understood(line)
                first = first or line.strip()
                missing.setdefault(line.host or input_text.name, set()).update(_QUOTED_PATH.findall(match[1]))
    folders = {path.rpartition("/")[0].rpartition("/")[2] for paths in missing.values() for path in paths}
    if len(missing) > 1 and len(folders) == 1 and not set.intersection(*missing.values()):
        what = ", ".join(f"{host} lacks {len(paths)}" for host, paths in sorted(missing.items())[:8])
        yield diagnosis_for_rule("checkpoint.not-shared", [f"each host lacks other shards: {what}", first])
    elif missing:
        yield diagnosis_for_rule("checkpoint.part-missing", [first])


def _steps(document: Mapping[str, object]) -> Iterator[Diagnosis]:
    """Check that all parts of a checkpoint have the same step, and that it is the requested one."""
    parts: dict[str, float] = {}
    requested: float | None = None
    for path, value in leaves(document):
        words = {word for name in path for word in words_of(name)}
        named = _STEP_NAME.search(value[-200:]) if isinstance(value, str) else None
        step = float(named[1]) if named else number(value)
        if step is None or not (named or words & _STEP_WORDS) or len(path) > 3:
            continue
        if words & _REQUEST_WORDS:
            requested = step
        elif words & _PARTS:
            parts[".".join(path)] = step
    if len(parts) + (requested is not None) < 2 or not parts:
        return
    what = ", ".join(f"{name} {step:g}" for name, step in parts.items())
    if len(set(parts.values())) > 1 or (requested is not None and requested not in parts.values()):
        more = [] if requested is None else [f"step {requested:g} was requested"]
        yield diagnosis_for_rule(
            "checkpoint.inconsistent", [what, *more], events=[{"steps": parts, "requested": requested}]
        )
    else:
        yield diagnosis_for_rule("checkpoint.one-step", [what], event_count=0)


def _length(document: Mapping[str, object]) -> Iterator[Diagnosis]:
    size = number(field(document, "size", "bytes", "size_bytes", "length", "actual_size"))
    expected = number(field(document, "expected_size", "expected_bytes", "size_expected", "manifest_size"))
    name = str(field(document, "file", "path", "name", "checkpoint") or "the file")
    if size is not None and expected is not None and size < expected:
        yield diagnosis_for_rule("checkpoint.truncated", [f"{name} has {size:g} of {expected:g} bytes"])


def _ends(document: Mapping[str, object]) -> Iterator[Diagnosis]:
    """Check the first and last bytes of a file, given in hexadecimal."""
    head = field(document, "head", "head_hex", "magic", "first_bytes", "header_hex")
    tail = field(document, "tail", "tail_hex", "last_bytes", "trailer_hex", "end_hex")
    if isinstance(head, str) and isinstance(tail, str):
        begin, end = (re.sub(r"0x|[^0-9a-f]", "", text.lower()[:100_000]) for text in (head, tail))
        if begin.startswith(_ZIP_BEGIN.hex()) and _ZIP_END.hex() not in end:
            name = str(field(document, "file", "path", "name") or "the file")
            yield diagnosis_for_rule(
                "checkpoint.truncated", [f"{name} has a ZIP header", "zip end record missing"]
            )


def _saved_since_suspect(document: Mapping[str, object]) -> Iterator[Diagnosis]:
    """Report the checkpoints saved from the first suspect step on, which carry the damage."""
    first = number(
        field(document, "first_suspect_step", "suspect_since_step", "first_bad_step", "corrupt_since_step")
    )
    saved = field(document, "checkpoints", "saved_steps", "checkpoint_steps", "steps")
    steps = (
        sorted(ranks_in([item for item in saved if isinstance(item, int)])) if isinstance(saved, list) else []
    )
    if first is None or not steps:
        return
    tainted, older = [s for s in steps if s >= first], [s for s in steps if s < first]
    event: dict[str, Any] = {"tainted": tainted, "latest_valid": older[-1] if older else None}
    what = [f"suspect since step {first:g}; saved since then: {tainted[:8]}, before: {older[-1:]}"]
    if tainted:
        yield diagnosis_for_rule(
            "checkpoint.use-older" if older else "checkpoint.tainted", what, events=[event]
        )


def _tensors(document: Mapping[str, object]) -> Iterator[tuple[str, Mapping[str, object]]]:
    tensors = field(document, "tensors", "parameters", "params", "weights", "statistics", "stats")
    count = 0
    if isinstance(tensors, dict):
        for name, values in tensors.items():
            count += 1
            if isinstance(values, dict) and count < _TENSORS_MAX:
                yield str(name), values
    elif isinstance(tensors, list):
        for values in tensors[:_TENSORS_MAX]:
            if isinstance(values, dict):
                yield str(field(values, "name", "tensor", "param") or "?"), values
    else:
        name = field(document, "tensor", "param", "parameter", "tensor_name")
        if isinstance(name, str) and any(
            field(document, s) is not None for s in (*_STATISTICS, "nan", "inf")
        ):
            yield name, document


def _previous_statistics(document: Mapping[str, object]) -> dict[str, float]:
    """Return the statistics of the previous checkpoint, by tensor."""
    found: dict[str, float] = {}
    for key, values in document.items():
        words = set(words_of(str(key)))
        if isinstance(values, dict) and words & {
            "previous",
            "prev",
            "before",
            "baseline",
            "reference",
            "last",
        }:
            for name, value in values.items():
                inner = _statistic(value) if isinstance(value, dict) else number(value)
                if inner is not None:
                    found[str(name)] = inner
    return found


def _statistic(values: Mapping[str, object]) -> float | None:
    return next((v for name in _STATISTICS if (v := number(field(values, name))) is not None), None)


def _tensor(bad: _Bad, name: str, values: Mapping[str, object], previous: Mapping[str, float]) -> None:
    limit = limits().checkpoint
    now = _statistic(values)
    counts = {
        w: number(int(v) if isinstance(v, bool) else v) for w in ("nan", "inf") for v in [_count(values, w)]
    }
    spelled = {key_of(str(v)) for v in values.values() if isinstance(v, str | float)}
    before = number(field(values, "previous", "prev", "before", "previous_abs_mean", "prev_abs_mean"))
    before = previous.get(name) if before is None else before
    bad.seen += now is not None or any(count is not None for count in counts.values())
    why = ""
    if any(counts.values()) or spelled & {"nan", "inf", "infinity"}:
        why = "contains NaN or Inf"
    elif now is not None and 0 < abs(now) < limit["magnitude_min"]:
        why = f"has a magnitude of {now:g}, near or below the float32 underflow limit"
    elif now is not None and before and not limit["ratio_min"] <= abs(now / before) <= limit["ratio_max"]:
        why = f"went from {before:g} to {now:g}"
    if why:
        bad.what.append(f"{name} {why}") if len(bad.what) < 16 else None
        bad.names.append(name) if len(bad.names) < 4096 else None


def _count(values: Mapping[str, object], what: str) -> object:
    return field(values, what, f"{what}s", f"{what}_count", f"num_{what}", f"has_{what}", f"n_{what}")
