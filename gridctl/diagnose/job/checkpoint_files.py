"""Diagnose checkpoints by their files: directory listings, and descriptions of which host has which files.

A checkpoint is valid only if it is complete: no shard is empty, missing or still under its temporary name,
and it has the completion marker if its siblings do. Otherwise it is rejected as a whole.
"""

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

import msgspec

from gridagent.common.signals.values import number
from gridctl.diagnose.input.fields import field, objects_of, words_of
from gridctl.diagnose.input.json_docs import looks_like_json
from gridctl.diagnose.input.text import LISTED, all_lines, understood
from gridctl.model.health.diagnosis import Diagnosis, InputText
from gridctl.rules.cluster import limits
from gridctl.rules.diagnosis import diagnosis_for_rule

_HEADING = re.compile(
    r"(?:#+ *|=+ *)?(?:(?P<host>[\w.-]{1,100}):)?(?P<path>[./~\w][^\s:]{0,400}?)/?:? *(?:=+)?"
)
_SIZED = re.compile(r"\s*(?P<size>[0-9]{1,20})\s+(?P<path>[^\s]{1,400})\s*")
_LS = re.compile(
    r"[-l][rwxsStT-]{9}\S? +[0-9]+ +\S+ +\S+ +(?P<size>[0-9]{1,20}) .{3,40}? (?P<path>\S{1,400})\s*"
)
_OTHER_ENTRY = re.compile(r"d[rwxsStT-]{9}|total [0-9.]{1,20}[KMGT]?$")
_S3 = re.compile(
    r"[0-9]{4}-[0-9]{2}-[0-9]{2} [0-9]{2}:[0-9]{2}:[0-9]{2} +(?P<size>[0-9]{1,20}) (?P<path>\S{1,400})\s*"
)
_STEP = re.compile(
    r"(?:^|[/._-])(?:global_?step|step|iter(?:ation)?|checkpoint|ckpt|epoch|save)[_=-]?(?P<step>[0-9]{1,12})(?=$|[/._-])",
    re.IGNORECASE,
)
_BARE_STEP = re.compile(r"(?:^|/)(?P<step>[0-9]{1,12})/?$")
_SHARD = re.compile(
    r"\.(?:pt|pth|ckpt|bin|safetensors|distcp|npz|npy|h5|msgpack|pkl)\b|shard|rank|optim|model|weights",
    re.IGNORECASE,
)
_TEMPORARY = re.compile(
    r"(?:\.(?:tmp|temp|part|partial|incomplete|inprogress|writing|swp|lock)\b|^\.?(?:tmp|temp)[_.-]|~$|\.tmp[_.-])",
    re.IGNORECASE,
)
_MARKER = re.compile(
    r"\.?_?(?:complete[d]?|success|done|commit(?:ted|_success)?|finished|ready|ok)(?:\.\w{1,8})?",
    re.IGNORECASE,
)
_SHARD_OF_TOTAL = re.compile(r"(?P<at>[0-9]{1,6})-of-(?P<all>[0-9]{1,6})")
_DIGITS = re.compile(r"[0-9]{1,12}")
_HOST_WORDS = {"host", "hosts", "node", "nodes", "listing", "listings"}
_FILES_MAX = 1_000_000
_LINES_KEPT_MAX = 65_536
_CHECKPOINTS_MAX = 65_536


class Checkpoint(msgspec.Struct):
    """The files of one step: name -> size in bytes, or None if unknown."""

    name: str
    step: int | None
    files: dict[str, int | None] = {}
    by_host: dict[str, set[str]] = {}
    marked: bool | None = None  #: whether a description declares it complete

    def complete(self) -> bool:
        """Return whether the completion marker, which is written last, is present."""
        return self.marked is True or any(_MARKER.fullmatch(name) for name in self.files)


def checkpoint_files(inputs: Sequence[InputText]) -> Iterator[Diagnosis]:
    """Diagnose listings and descriptions of checkpoint files."""
    found: dict[str, Checkpoint] = {}
    read: dict[int, InputText | str] = {}
    for input_text in inputs:
        if not looks_like_json(input_text):
            read |= {id(line): line for line in _listing(found, input_text)}
    for input_text, document in objects_of(inputs, "files shards contents objects host node listing"):
        named = (value for key, value in document.items() if _HOST_WORDS.intersection(words_of(key)))
        files = next((files for hosts in named if (files := _files_of_hosts(hosts))), None)
        if files:
            understood(input_text)
            yield from _shared(document, files)
        else:
            for item in _items(document):
                if field(item, "files", "shards", "contents", "objects"):
                    read[id(input_text)] = input_text
                _described(found, item)
    real = [c for c in found.values() if _is_checkpoint(c)]
    if real:
        understood(*read.values())
    spread = [c for c in real if len(c.by_host) > 1]
    for checkpoint in spread:
        yield from _shared({"step": checkpoint.step}, checkpoint.by_host)
    if real and not spread:
        yield _diagnose(real)


def _is_checkpoint(folder: Checkpoint) -> bool:
    """Return whether a folder has shards; if its step is unknown, several numbered ones."""
    shards = [name for name in folder.files if _SHARD.search(name)]
    return bool(shards) if folder.step is not None else sum(bool(_DIGITS.search(n)) for n in shards) > 1


def _listing(found: dict[str, Checkpoint], input_text: InputText) -> list[str]:
    """Parse folders and their files: headings, ls -l, ls -lR, find -printf "%s %p", aws s3 ls.

    Return the lines of the listing.
    """
    folder, host, count = "", "", 0
    read: list[str] = []
    for line in all_lines(input_text, LISTED):
        text = line.strip()
        begin = text[:1]
        if _OTHER_ENTRY.match(text) and len(read) < _LINES_KEPT_MAX:
            read.append(line)
        if not begin or (" " in text and not (begin.isdecimal() or begin in "-l#=" or text[-1] == "=")):
            continue  # a cheap way to skip most lines of a log
        match = _LS.fullmatch(line) or _S3.fullmatch(line) or _SIZED.fullmatch(line)
        if match:
            count += 1
            path = match["path"]
            where, _, name = path.rpartition("/")
            if count <= _FILES_MAX and (where or folder or match.re is _LS):
                _add(found, where or folder, host or line.host, name, int(match["size"]))
        elif heading := _HEADING.fullmatch(text):
            folder, host = heading["path"], heading["host"] or ""
        else:
            continue
        if len(read) < _LINES_KEPT_MAX:
            read.append(line)
    return read if count else []


def _add(found: dict[str, Checkpoint], folder: str, host: str, name: str, size: int | None) -> None:
    step = _step_of(folder)
    if not name or (step is None and folder):
        return  # an unnamed folder is kept: `ls -l` without a heading does not name it
    key = folder.rstrip("/").rpartition("/")[2] or "the folder"
    checkpoint = found.setdefault(key, Checkpoint(key, step))
    checkpoint.files[name] = size
    if host:
        checkpoint.by_host.setdefault(host, set()).add(name)


def _step_of(folder: str) -> int | None:
    match = _STEP.search(folder) or _BARE_STEP.search(folder)
    return int(match["step"]) if match else None


def _items(document: Mapping[str, object]) -> Iterator[Mapping[str, object]]:
    inner = field(document, "checkpoints", "steps", "saves", "snapshots", "dirs", "directories")
    if isinstance(inner, dict):
        for name, value in inner.items():
            yield (
                {"name": name, **value}
                if isinstance(value, dict) and "files" in value
                else {"name": name, "files": value}
            )
    elif isinstance(inner, list):
        yield from (item for item in inner if isinstance(item, dict))
    else:
        yield document


def _described(found: dict[str, Checkpoint], item: Mapping[str, object]) -> None:
    """Parse {"step" or "name", "files": names or {name: size} or [{"name", "size"}], "complete"}."""
    files = field(item, "files", "shards", "contents", "objects")
    name = str(field(item, "name", "dir", "path", "directory", "step", "iteration") or "")[-200:]
    given = number(field(item, "step", "iteration", "global_step"))
    step = int(given) if given is not None and abs(given) < 1e15 else _step_of(name)
    sizes = dict(_sizes(files))
    if step is None or not sizes:
        return
    done = field(item, "complete", "committed", "marker", "success", "finished")
    marked = done if isinstance(done, bool) else None
    if len(found) < _CHECKPOINTS_MAX:
        found.setdefault(name or str(step), Checkpoint(name or str(step), step, sizes, {}, marked))


def _sizes(files: object) -> Iterator[tuple[str, int | None]]:
    if isinstance(files, dict):
        for name, size in files.items():
            inner = field(size, "size", "bytes", "size_bytes", "length") if isinstance(size, dict) else size
            value = number(inner)
            yield str(name).rpartition("/")[2], int(value) if value is not None else None
    for file in files if isinstance(files, list) else ():
        if isinstance(file, str):
            yield file.rpartition("/")[2], None
        elif isinstance(file, int) and not isinstance(file, bool):
            yield f"shard_{file}", None  # only its number is given
        elif isinstance(file, dict):
            value = number(field(file, "size", "bytes", "size_bytes", "length"))
            name = str(field(file, "name", "path", "file", "key") or "")
            yield name.rpartition("/")[2], int(value) if value is not None else None


def _diagnose(checkpoints: list[Checkpoint]) -> Diagnosis:
    ordered = sorted(checkpoints, key=lambda c: -1 if c.step is None else c.step)
    marks = any(c.complete() for c in ordered)
    sizes: dict[str, int] = {}
    for checkpoint in ordered:
        for name, size in checkpoint.files.items():
            key = _family(name, checkpoint)
            sizes[key] = max(sizes.get(key, 0), size or 0)
    faults: dict[str, list[str]] = {}
    usual: set[str] | None = None  # shards that all complete ones so far have
    for candidate in ordered:
        faults[candidate.name] = _faults(candidate, marks, usual or set(), sizes)
        if candidate.complete():
            names = {_family(name, candidate) for name in _shards(candidate)}
            usual = names if usual is None else usual & names
    valid = [c.name for c in ordered if not faults[c.name]]
    rejected = [c.name for c in ordered if faults[c.name]]
    newest = ordered[-1]
    event: dict[str, Any] = {"latest_valid": valid[-1] if valid else None, "rejected": rejected}
    if not faults[newest.name]:
        return diagnosis_for_rule(
            "checkpoint.complete", [f"{newest.name} is complete"], events=[event], event_count=0
        )
    event["why"] = faults[newest.name][:16]
    what = [f"{newest.name}: {'; '.join(faults[newest.name][:6])}"]
    what.append(f"{valid[-1]} is the newest complete one" if valid else "none of them is complete")
    return diagnosis_for_rule(
        "checkpoint.incomplete" if valid else "checkpoint.none-complete", what, events=[event]
    )


def _family(name: str, checkpoint: Checkpoint) -> str:
    """Return a file's name with the step masked, to match it with its siblings in other steps."""
    return _DIGITS.sub(lambda m: "#" if int(m[0]) == checkpoint.step else m[0], name)


def _faults(candidate: Checkpoint, marks: bool, usual: set[str], sizes: dict[str, int]) -> list[str]:
    """Return the reasons why a checkpoint must not be loaded; [] if there are none."""
    found = []
    shards = {name: size for name, size in candidate.files.items() if _SHARD.search(name)}
    found += [f"zero length {name}" for name, size in sorted(shards.items()) if size == 0]
    found += [f"temporary {name}" for name in sorted(candidate.files) if _TEMPORARY.search(name)]
    for name, size in sorted(shards.items()):
        largest = sizes.get(_family(name, candidate), 0)
        if size and not _TEMPORARY.search(name) and size < largest * limits().checkpoint["size_share_min"]:
            found.append(f"short {name}: {size} of {largest} bytes")
    found += _holes(_shards(candidate))
    have = {_family(name, candidate) for name in candidate.files}
    found += [f"missing {name}" for name in sorted(usual - have)]
    if marks and not candidate.complete():
        found.append("no marker")
    if candidate.marked is False:
        found.append("marked incomplete")
    if any(name.endswith(".distcp") for name in candidate.files) and ".metadata" not in candidate.files:
        found.append("missing .metadata")
    return found[:256]


def _shards(checkpoint: Checkpoint) -> list[str]:
    return [name for name in checkpoint.files if _SHARD.search(name) and not _TEMPORARY.search(name)]


def _holes(shards: Iterable[str]) -> list[str]:
    """Return the gaps in each series of shards: by "3-of-8", or between the first and the last number."""
    series: dict[str, set[int]] = {}
    wanted: dict[str, int] = {}
    for name in shards:
        if match := _SHARD_OF_TOTAL.search(name):
            key = f"{name[: match.start()]}*-of-{match['all']}"
            series.setdefault(key, set()).add(int(match["at"]))
            wanted[key] = int(match["all"])
        else:
            numbers = list(_DIGITS.finditer(name))
            if len(numbers) == 1:
                at = numbers[0]
                series.setdefault(f"{name[: at.start()]}*{name[at.end() :]}", set()).add(int(at[0]))
    found = []
    for key, numbers_of in series.items():
        if key in wanted:
            first = 0 if 0 in numbers_of else 1
            missing = set(range(first, min(wanted[key], 100_000) + first)) - numbers_of
        else:
            low, high = min(numbers_of), max(numbers_of)
            missing = set(range(low, high)) - numbers_of if high - low < 2 * len(numbers_of) else set()
        found += [f"missing {key.replace('*', str(n), 1)}" for n in sorted(missing)[:64]]
    return found


def _files_of_hosts(hosts: object) -> dict[str, set[str]]:
    """Return host -> file names, from {"host": [names]}, {"host": {"files": ...}} or [{"host", "files"}]."""
    found: dict[str, set[str]] = {}
    if isinstance(hosts, list):
        hosts = {str(field(item, "host", "node", "name")): item for item in hosts if isinstance(item, dict)}
    for host, value in hosts.items() if isinstance(hosts, dict) else ():
        files = field(value, "files", "shards", "contents", "ranks") if isinstance(value, dict) else value
        names = {name for name, _ in _sizes(files)}
        if isinstance(value, dict) and field(value, "metadata", "has_metadata", "index") is True:
            names.add(".metadata")
        if names:
            found[str(host)] = names
    every = set().union(*found.values()) if found else set()
    return found if any(_SHARD.search(name) or name == ".metadata" for name in every) else {}


def _shared(document: Mapping[str, object], hosts: Mapping[str, set[str]]) -> Iterator[Diagnosis]:
    """Check that every host can read all files. If not, a host's shards must be copied before it leaves."""
    every = set().union(*hosts.values())
    missing = {host: len(every - files) for host, files in hosts.items() if every - files}
    shared = field(document, "shared_fs", "shared", "shared_storage", "is_shared")
    numbers = number(field(document, "world_size", "shards", "num_shards", "expected_shards", "ranks"))
    shards = {name for name in every if _SHARD.search(name)}
    lost = bool(_holes(sorted(shards))) or (numbers is not None and 0 < len(_ranks(shards)) < numbers)
    no_index = any(name.endswith(".distcp") for name in every) and ".metadata" not in every
    event: dict[str, Any] = {"step": field(document, "step", "iteration"), "missing": missing}
    if lost or no_index:
        what = f"{len(shards)} shards on {len(hosts)} hosts" + (
            "" if not no_index else ", .metadata on none of them"
        )
        yield diagnosis_for_rule(
            "checkpoint.shards-lost", [what, "some are missing from all hosts"], events=[event]
        )
    elif missing and shared is not True:
        what = ", ".join(f"{host} lacks {count}" for host, count in sorted(missing.items())[:8])
        yield diagnosis_for_rule(
            "checkpoint.not-shared", [f"{len(every)} files in total: {what}"], events=[event]
        )
    else:
        yield diagnosis_for_rule(
            "checkpoint.complete", [f"all {len(hosts)} hosts see all files"], event_count=0
        )


def _ranks(names: Iterable[str]) -> set[str]:
    """Return the first number in each shard's name: DCP's "__4_0.distcp" belongs to rank 4."""
    return {match[0] for name in names if (match := _DIGITS.search(name))}
