"""The batched form of a node's stream: many records a line, and of samples and the status only the changes.

A `Packer` and an `Unpacker` serve one connection. Records come out as they went in, unless an end thins them.
"""

import math
from collections.abc import Collection
from functools import cache
from sys import intern
from typing import Any

import msgspec

from gridagent.wire.message import Message
from gridagent.wire.node import NodeStatus, StreamRecord

CONTENT_TYPE = "application/vnd.gridctl.batches+jsonl"
STATUS_S = 2.0
#: A change of a metric that was constant for this long is news, and so is its next change.
STEADY_S = 300.0
#: A reader that sheds still takes one sample of each form this often.
SHED_S = 10.0
#: Samples of further forms are sent whole.
FORMS_MAX = 2048


class Row(msgspec.Struct, array_like=True, omit_defaults=True, gc=False):
    """One record. Without a `kind` it is the last sample of its form, with the metrics in `v` changed."""

    seq: int
    t_unix_s: float
    v: dict[str, Any]
    form: int = -1  #: numbers a device together with the names of its metrics
    news: bool = False  #: False: only metrics that keep changing have changed
    kind: str = ""
    boot: str | None = None  #: None: that of the row before


class Batch(Message):
    """One line of the stream."""

    sent_s: float  #: by the sender's monotonic clock
    seq: int = 0  #: of the last record so far, even if it was left out
    rows: list[Row] = []
    status: dict[str, msgspec.Raw] | None = None  #: the fields of `NodeStatus` that have changed


_encode = msgspec.json.Encoder().encode
_decode = msgspec.json.Decoder(Batch).decode


class _Changes:
    """Tells the samples of one boot that hold news from those in which only restless metrics changed."""

    def __init__(self) -> None:
        #: Device -> metric -> its value, when that changed, and whether it had been steady until then.
        self._metrics: dict[str, dict[str, tuple[Any, float, bool]]] = {}

    def is_news(self, record: StreamRecord) -> bool:
        metrics, news = self._metrics.setdefault(record.v["device"], {}), False
        for name, value in record.v["v"].items():
            if (known := metrics.get(name)) is None:
                metrics[name], news = (value, -math.inf, False), True
            elif value != known[0]:
                # The change back counts too: otherwise a thinned series of blips would look like one fault.
                steady = record.t_unix_s - known[1] >= STEADY_S
                metrics[name], news = (value, record.t_unix_s, steady), news or steady or known[2]
        return news


def _form_of(record: StreamRecord, known: Collection[tuple[str, ...]]) -> tuple[str, ...]:
    device, values = record.v.get("device"), record.v.get("v")
    if record.kind != "sample" or not isinstance(device, str) or not isinstance(values, dict):
        return ()
    form = (device, *values)
    return form if form in known or len(known) < FORMS_MAX else ()


class Packer:
    """The sending end. Up to seq `thin_until` it sends only events, samples with news, and rank 0's steps."""

    def __init__(self, thin_until: int = 0) -> None:
        self._thin_until = thin_until
        self._rows: list[Row] = []
        self._seq = 0
        self._boot: str | None = None
        self._forms: dict[tuple[str, ...], tuple[int, dict[str, Any]]] = {}  #: its number and last sample
        self._changes = _Changes()
        self._status: dict[str, bytes] = {}
        self.urgent = False  #: a record is waiting that must not be held back

    @property
    def waiting(self) -> int:
        return len(self._rows)

    def add(self, record: StreamRecord) -> None:
        self._seq, thin = record.seq, record.seq <= self._thin_until
        if record.boot != self._boot:
            self._changes = _Changes()
        elif thin and (record.kind == "beat" or (record.kind == "progress" and record.v.get("rank"))):
            return
        row = Row(record.seq, record.t_unix_s, record.v, news=record.kind != "beat", kind=record.kind)
        if form := _form_of(record, self._forms):
            row.news = self._changes.is_news(record)
            if thin and not row.news:
                return
            self._reduce(row, form)
        if record.boot != self._boot:
            row.boot = self._boot = record.boot
        self.urgent |= row.news
        self._rows.append(row)

    def line(self, now_s: float, status: NodeStatus | None = None) -> bytes:
        """Return the batch of the records added since the last one."""
        changes = None
        if status is not None:
            fields = {name: _encode(value) for name, value in msgspec.structs.asdict(status).items()}
            changes = {n: msgspec.Raw(text) for n, text in fields.items() if self._status.get(n) != text}
            self._status = fields
        rows, self._rows, self.urgent = self._rows, [], False
        return _encode(Batch(sent_s=now_s, seq=self._seq, rows=rows, status=changes)) + b"\n"

    def _reduce(self, row: Row, form: tuple[str, ...]) -> None:
        row.form, last = self._forms.get(form, (len(self._forms), {}))
        self._forms[form] = (row.form, row.v)
        if last | {"v": None} == row.v | {"v": None}:
            old = last["v"]
            row.v = {
                n: new for n, new in row.v["v"].items() if new != old[n] or type(new) is not type(old[n])
            }
            row.kind = ""


class Unpacked(msgspec.Struct, gc=False):
    """What one line held."""

    records: list[StreamRecord]
    seq: int
    sent_s: float | None = None  #: by the sender's monotonic clock
    status: NodeStatus | None = None
    shed: int = 0  #: samples left out of `records`
    routine: bool = False  #: nothing but beats, steps, and samples without news


class Unpacker:
    """The receiving end. The connection identifies the sender, so all records are given the name `node`."""

    def __init__(self, node: str) -> None:
        self._node = node
        self._boot = ""
        self._forms: dict[int, dict[str, Any]] = {}
        self._unread: dict[int, dict[str, Any]] = {}  #: form -> what its shed samples have changed since
        self._taken_unix_s: dict[int, float] = {}  #: form -> its last sample that was not shed
        self._status: NodeStatus | None = None

    def unpack(self, line: bytes, *, shed: bool = False) -> Unpacked:
        """Decode a line; with `shed`, leave out most samples without news. Raises `msgspec.DecodeError`."""
        batch, forms, records = _decode(line), self._forms, []
        routine, unread = True, self._unread
        for row in batch.rows:
            if row.news and row.kind != "progress":
                routine = False
            if row.boot is not None:
                self._boot = row.boot
            v, kind = row.v, row.kind
            if not kind and row.form >= 0:
                if (last := forms.get(row.form)) is None:
                    raise msgspec.DecodeError(f"record {row.seq} changes a sample that was never sent")
                if unread and row.form in unread:
                    v = unread.pop(row.form) | v
                if shed and self._sheds(row):
                    unread[row.form] = v
                    continue
                v, kind = {**last, "v": last["v"] | v}, "sample"
                forms[row.form] = v
            elif 0 <= row.form < FORMS_MAX and isinstance(v.get("v"), dict):
                unread.pop(row.form, None)
                # All nodes share the names, which then stay in the processor's cache.
                v["v"] = {intern(name): value for name, value in v["v"].items()}
                v = forms[row.form] = {intern(n): intern(x) if type(x) is str else x for n, x in v.items()}
            records.append(
                StreamRecord(
                    seq=row.seq, boot=self._boot, t_unix_s=row.t_unix_s, node=self._node, kind=kind, v=v
                )
            )
        status = None if batch.status is None else self._changed_status(batch.status)
        return Unpacked(records, batch.seq, batch.sent_s, status, len(batch.rows) - len(records), routine)

    def _sheds(self, row: Row) -> bool:
        if not row.news and 0 <= row.t_unix_s - self._taken_unix_s.get(row.form, -math.inf) < SHED_S:
            return True
        self._taken_unix_s[row.form] = row.t_unix_s
        return False

    def _changed_status(self, changes: dict[str, msgspec.Raw]) -> NodeStatus:
        if self._status is None:
            self._status = msgspec.json.decode(_encode(changes), type=NodeStatus)
        else:
            decoders = _field_decoders()  # a newer agent has more fields
            fields = {name: decoders[name].decode(raw) for name, raw in changes.items() if name in decoders}
            self._status = msgspec.structs.replace(self._status, **fields)
        return self._status


@cache
def _field_decoders() -> dict[str, Any]:
    return {field.name: msgspec.json.Decoder(field.type) for field in msgspec.structs.fields(NodeStatus)}
