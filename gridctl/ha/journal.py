"""The journal in PostgreSQL, with a byte-identical mirror in the home for everything that reads files."""

import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from gridagent.common.journal import GENESIS, Journal, JournalDamaged, JournalError, Record
from gridctl.errors import Refused
from gridctl.ha.cluster import Cluster, State
from gridctl.ha.database import CALL_S, NoDatabase

BATCH_RECORDS = 500
BATCH_S = 60.0
#: The deadline of an append allows for a link as slow as this.
_BYTES_PER_S = 5e6

#: One statement, so a writer that freezes holds no row lock. `last_seq` makes it safe to repeat.
_APPEND = """
WITH fence AS (
    UPDATE gridctl.cluster SET last_seq = last_seq + cardinality(%(hashes)s::text[])
    WHERE id = %(id)s AND term = %(term)s AND last_seq = %(after)s RETURNING term)
INSERT INTO gridctl.journal
SELECT %(after)s + n, term, hash, sealed
FROM fence, unnest(%(hashes)s::text[], %(sealed)b::bytea[]) WITH ORDINALITY AS new (hash, sealed, n)
RETURNING seq
"""
_FETCH = "SELECT seq, sealed FROM gridctl.journal WHERE seq > %(after)s ORDER BY seq LIMIT %(count)s"

#: Records as (seq, line).
Lines = list[tuple[int, bytes]]


class PostgresJournal:
    """A `gridagent.common.journal.Writer` that may append only while `term` is the database's.

    After a failed append `term` is 0. The next election settles what became of that record: it waits for
    the statement or fences it, and then every mirror copies what the database has.
    """

    def __init__(self, cluster: Cluster, mirror: Path, clock: Callable[[], float] = time.time) -> None:
        self._cluster = cluster
        self._mirror = Journal(mirror, clock, mirror=True)
        self.term = 0
        #: Called with a record's kind before it is written; may raise `Refused`.
        self.before_append: Callable[[str], None] = lambda _: None

    @property
    def last_seq(self) -> int:
        return self._mirror.last_seq

    @property
    def head(self) -> str:
        return self._mirror.head

    def append(self, kind: str, actor: str, data: dict[str, Any]) -> Record:
        """Commit one record, then mirror it.

        Raises:
            JournalError: `data` is not JSON, or the journal is closed.
            Refused: `fenced` if the record was not written, `outcome-unknown` if it may have been.
        """
        self.before_append(kind)
        line, digest = self._mirror.next_line(kind, actor, data)
        term, self.term = self.term, 0
        try:
            if not (term and self._commit(term, line, digest)):
                raise Refused("fenced", "this controller is not the leader any more")
            (record,) = self._mirror.extend([line])
        except (NoDatabase, JournalError) as error:
            text = f"{error}. The {kind} record may be in the journal: check before you repeat the action"
            raise Refused("outcome-unknown", text) from None
        self.term = term
        return record

    def take(self, lines: Lines) -> list[Record]:
        """Mirror what `fetch` returned, and return the new records. Raises `NoDatabase`, `JournalError`."""
        try:
            return self._mirror.extend([line for seq, line in lines if seq > self.last_seq])
        except JournalDamaged as error:
            raise self._cluster.unusable(str(error)) from None

    def catch_up(self) -> None:
        """Mirror all that the database has. Raises like `take`."""
        while self.take(fetch(self._cluster, self.last_seq, self.head)[1]):
            pass

    def close(self) -> None:
        self._mirror.close()

    def _commit(self, term: int, line: bytes, digest: str) -> bool:
        values = _values(self._cluster, term, self.last_seq, [(digest, line)])
        if self._cluster.database.repeat(_APPEND, values, CALL_S + len(line) / _BYTES_PER_S):
            return True
        # Either fenced, or the first attempt was committed and only its answer was lost.
        return self._cluster.state(self.last_seq + 1).hash == digest


def fetch(cluster: Cluster, after: int, head: str) -> tuple[State, Lines]:
    """Return the next records for a mirror that ends with this seq and hash. Raises `NoDatabase`."""
    state = cluster.state(after)
    if (state.hash or GENESIS) != head:
        raise cluster.unusable(f"it lacks record {after} of this controller's journal, as an old copy would")
    if state.last_seq == after:
        return state, []
    if not (rows := cluster.database.repeat(_FETCH, {"after": after, "count": BATCH_RECORDS}, BATCH_S)):
        raise cluster.unusable(f"the records after {after} were deleted")
    return state, [(seq, cluster.unseal(f"record {seq}", sealed)) for seq, sealed in rows]


def load(cluster: Cluster, records: Sequence[tuple[Record, bytes]]) -> None:
    """Add the next records, with their lines, to a cluster that has had no leader. Raises `NoDatabase`."""
    values = _values(cluster, 0, records[0][0].seq - 1, [(record.hash, line) for record, line in records])
    cluster.database.run(_APPEND, values, BATCH_S)


def _values(cluster: Cluster, term: int, after: int, lines: list[tuple[str, bytes]]) -> dict[str, Any]:
    sealed = [cluster.seal(f"record {seq}", line) for seq, (_, line) in enumerate(lines, after + 1)]
    hashes = [digest for digest, _ in lines]
    return {"id": cluster.id, "term": term, "after": after, "hashes": hashes, "sealed": sealed}
