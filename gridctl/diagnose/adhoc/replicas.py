"""Compare the values that data-parallel replicas must agree on at the same step."""

import re
from collections.abc import Iterator, Sequence

from gridagent.common.plural import plural
from gridctl.diagnose.adhoc.resume import DIGESTS, LOADED, SAVED
from gridctl.diagnose.input.fields import TelemetryRow, leaves, rows_of, words_of
from gridctl.diagnose.input.text import understood
from gridctl.model.health.diagnosis import Diagnosis, InputText
from gridctl.rules.diagnosis import diagnosis_for_rule

#: What is equal on all replicas. RNG state and optimizer shards differ by rank.
_REPLICATED = set("param params parameter parameters weight weights model master buffer buffers".split())
_CHECKS = DIGESTS - {"state", "offset", "counter"}
#: What differs by rank.
_PER_RANK = set(
    "rng random seed philox generator optim optimizer adam data loader sampler shard offset counter".split()
)
_RANK_NAME = re.compile(r"(?:(?:dp|rank|replica|gpu)[_ -]?)?([0-9]{1,7})", re.IGNORECASE)
#: Other coordinates of a rank, or parts of a model: values are compared only if these are equal.
_PLACES = ("tp_rank", "pp_rank", "ep_rank", "cp_rank", "shard", "stage", "layer", "bucket", "tensor", "name")
_ROOTS = " ".join(_CHECKS)
_KEYS_MAX = 1_000_000
#: (step, places ..., what, kind of rank) -> value -> ranks
_Values = dict[tuple[str, ...], dict[str, list[str]]]


def replicas(inputs: Sequence[InputText]) -> Iterator[Diagnosis]:
    """Compare parameter digests across ranks."""
    values: _Values = {}
    for input_text in inputs:
        for row in rows_of(input_text, _ROOTS):
            _row(values, row)
    yield from _diagnose(values)


def _row(values: _Values, row: TelemetryRow) -> None:
    replica = row.text("replica")
    rank = replica or row.text("rank")
    if len(values) > _KEYS_MAX:
        return
    place = [row.text("step"), *(row.text(name) for name in _PLACES)]
    for path, value in leaves(row.record):
        words = {word for name in path for word in words_of(name)}
        if not words & _CHECKS or words & (SAVED | LOADED | _PER_RANK) or value is None:
            continue
        understood(row.input)
        confidence = (
            "replica" if replica and words & _REPLICATED else "rank" if words & _REPLICATED else "guess"
        )
        if isinstance(value, list):  # by rank
            for number, member in enumerate(value):
                _add(values, (*place, ".".join(path), confidence), member, str(number))
        elif rank:
            _add(values, (*place, ".".join(path), confidence), value, rank)
        elif len(path) > 1 and (named := _RANK_NAME.fullmatch(path[-1])):
            _add(values, (*place, ".".join(path[:-1]), confidence), value, named[1])


def _add(values: _Values, key: tuple[str, ...], value: object, rank: str) -> None:
    if isinstance(value, str | int | float) and len(values) <= _KEYS_MAX:
        values.setdefault(key, {}).setdefault(str(value)[:128].strip().lower(), []).append(rank)


def _diagnose(values: _Values) -> Iterator[Diagnosis]:
    compared = equal = 0
    for key, by_value in values.items():
        ranks = sum(len(members) for members in by_value.values())
        if ranks < 2:
            continue
        compared += 1
        equal += len(by_value) == 1
        most = max(by_value.values(), key=len)
        clear = 2 * len(most) > ranks
        shards = (key[-1] == "rank" and len(most) == 1 and ranks > 2) or (key[-1] == "guess" and not clear)
        if len(by_value) == 1 or shards:
            continue  # all equal, or all different: shards, not replicas
        others = (rank for members in by_value.values() if members is not most for rank in members)
        minority = sorted(others, key=lambda rank: (len(rank), rank)) if clear else []
        named = ", ".join(minority[:16]) or "none: no value has a majority"
        what = f"step {key[0] or 'unknown'}, {key[-2]}: {len(by_value)} values on {ranks} replicas"
        event = {"minority_ranks": [_int_or_text(rank) for rank in minority[:1024]], "suspect": "param_sync"}
        yield diagnosis_for_rule("resume.replicas-differ", [what, f"minority: {named}"], events=[event])
        return
    if compared:
        rule = "resume.replicas-same" if equal else "resume.replicas-unclear"
        yield diagnosis_for_rule(
            rule, [f"{plural(compared, 'value')} compared across replicas"], event_count=0
        )


def _int_or_text(rank: str) -> int | str:
    return int(rank) if rank.isdecimal() and len(rank) < 10 else rank
