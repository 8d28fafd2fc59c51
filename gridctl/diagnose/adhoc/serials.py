"""Check whether a replacement machine was quarantined before: names change, serial numbers do not."""

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from gridagent.common.plural import plural
from gridctl.diagnose.input.fields import field, key_of, objects_of, words_of
from gridctl.diagnose.input.text import understood
from gridctl.model.health.diagnosis import Diagnosis, InputText
from gridctl.rules.diagnosis import diagnosis_for_rule

_QUARANTINE = set(
    "quarantine quarantined blocklist blacklist denylist rma returned banned lemons excluded faulty "
    "defective retired rejected decommissioned condemned".split()
)
_CANDIDATE = set(
    "candidate candidates spare spares replacement replacements offered incoming delivered proposed "
    "new".split()
)
_ROOTS = " ".join(_QUARANTINE | _CANDIDATE) + " serial uuid sn tag guid"
_IDENTITY = re.compile(r"serial|uuid|assettag|servicetag|boardid|chassisid|guid$|^sn$|machineid")
#: Placeholders that firmware reports if no serial number was set.
_EMPTY = re.compile(
    r"(?:0+|f+|x+|n/?a|\[n/a\]|none|null|unknown|-+|default ?string|not ?(?:specified|available|applicable)"
    r"|to be filled.*|system serial number|0123456789|123456789|.{0,3})",
    re.IGNORECASE,
)
_NUMBER = re.compile(r"[0-9]{7,20}|(?:GPU-)?[0-9a-f]{8}-[0-9a-f-]{27}", re.IGNORECASE)
_NAMES_MAX = 1_000_000
_DEPTH_MAX = 12


def spares(inputs: Sequence[InputText]) -> Iterator[Diagnosis]:
    """Compare candidate machines with the quarantine list."""
    quarantined: dict[str, str] = {}
    offered: dict[str, str] = {}
    has_candidate = has_list = has_entries = False
    read: dict[int, InputText] = {}
    for input_text, document in objects_of(inputs, _ROOTS):
        file = set(words_of(input_text.name[-200:].rpartition("/")[2]))
        role = _role(document)
        for name, part in _parts(document, role, file):
            for entry in part if isinstance(part, list) else (part,):
                known = quarantined if name == "quarantine" else offered
                _merge(known, dict(_identities([entry], 0)), _describe(entry))
            read[id(input_text)] = input_text
            if name == "quarantine":
                has_list, has_entries = True, has_entries or bool(part)
            else:
                has_candidate = True
    if has_candidate and has_list:
        understood(*read.values())
    if has_candidate and has_list and (offered and (quarantined or not has_entries)):
        yield _verdict(quarantined, offered)
    elif has_candidate and has_list:
        side = "quarantine list" if offered else "candidate"
        yield diagnosis_for_rule(
            "spare.no-identity", [f"the {side} has no serial number, UUID or tag"], event_count=0
        )


def _merge(known: dict[str, str], ids: Mapping[str, str], description: str) -> None:
    for identity in ids:
        if len(known) < _NAMES_MAX:
            known.setdefault(identity, description)


def _role(document: Mapping[str, object]) -> str:
    words = set(words_of(str(field(document, "role", "status", "state", "list", "set", "kind") or "")))
    flagged = any(key_of(str(key)) in _QUARANTINE and value is True for key, value in document.items())
    if flagged or words & _QUARANTINE:
        return "quarantine"
    return "candidate" if words & _CANDIDATE else ""


def _parts(document: Mapping[str, object], role: str, file: set[str]) -> Iterator[tuple[str, object]]:
    """Yield the parts of a document that describe quarantined machines and candidates."""
    found = False
    for key, value in document.items():
        words = set(words_of(str(key)))
        if words & (_QUARANTINE | _CANDIDATE) and isinstance(value, dict | list | str):
            found = True
            yield ("quarantine" if words & _QUARANTINE else "candidate"), value
    if not found and (role or file & (_QUARANTINE | _CANDIDATE)):
        yield role or ("quarantine" if file & _QUARANTINE else "candidate"), document


def _identities(part: object, depth: int) -> Iterator[tuple[str, str]]:
    """Yield the normalized serial numbers and similar ids, each with the name of its field."""
    if depth > _DEPTH_MAX:
        return
    if isinstance(part, list):
        for item in part:
            yield from _identities(item, depth + 1)
    elif isinstance(part, dict):
        for key, value in part.items():
            named = _IDENTITY.search(key_of(str(key)))
            if _NUMBER.fullmatch(str(key)):
                yield _normalize_id(str(key)), ""
            for member in value if isinstance(value, list) else (value,):
                if isinstance(member, dict | list):
                    yield from _identities(member, depth + 1)
                elif named and (identity := _normalize_id(member)):
                    yield identity, str(key)
    elif identity := _normalize_id(part):  # a bare list of numbers
        yield identity, ""


def _normalize_id(value: object) -> str:
    if isinstance(value, bool) or not isinstance(value, str | int):
        return ""
    text = str(value)[:200].strip().lower()
    return "" if _EMPTY.fullmatch(text) else text.removeprefix("gpu-") if _NUMBER.fullmatch(text) else text


def _describe(entry: object) -> str:
    """Return an entry's host name and the reason for its quarantine, as text."""
    if not isinstance(entry, dict):
        return ""
    host = field(entry, "host", "hostname", "host_at_time", "node", "name")
    reason = field(entry, "reason", "why", "cause", "comment")
    return " ".join(str(part)[:100] for part in (host, reason and f"({reason})") if part)


def _verdict(listed: Mapping[str, str], offered: Mapping[str, str]) -> Diagnosis:
    same = sorted(set(listed) & set(offered))
    if same:
        events: list[dict[str, Any]] = [
            {"serial": serial, "node": offered[serial], "was": listed[serial]} for serial in same
        ]
        what = [
            f"{serial} of {offered[serial] or 'the candidate'} was {listed[serial] or 'quarantined'}"
            for serial in same
        ]
        return diagnosis_for_rule("spare.quarantined", what, events=events)
    return diagnosis_for_rule(
        "spare.not-listed", [f"{plural(len(offered), 'ID')} checked, none listed"], event_count=0
    )
