"""The tables that a fleet's controllers share, and the key that seals what they hold."""

import hashlib
import os
from typing import NamedTuple, Self

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from gridctl.config.ha_settings import ha_folder
from gridctl.errors import ConfigError
from gridctl.ha.database import Database, NoDatabase
from gridctl.ha.member import Member
from gridctl.home import Home

URL_FILE, KEY_FILE = "database.url", "sealing.key"
KEY_BYTES = 32
_NONCE_BYTES = 12
#: A controller reports this often, and counts as silent after five times as long.
REPORT_S = 2.0
#: With this problem a controller still leads, unless another has none.
CUT_OFF = "it reaches no node"

_TABLES = """
CREATE SCHEMA gridctl;
CREATE TABLE gridctl.cluster (  -- one row; every fenced write locks it
    id text PRIMARY KEY,
    term bigint NOT NULL DEFAULT 0,
    leader text NOT NULL DEFAULT '',
    leader_pid integer NOT NULL DEFAULT 0,  -- of the session that holds the lock
    last_seq bigint NOT NULL DEFAULT 0,
    files_version bigint NOT NULL DEFAULT 0,
    closed_by text NOT NULL DEFAULT '');
CREATE TABLE gridctl.journal (
    seq bigint PRIMARY KEY, term bigint NOT NULL, hash text NOT NULL, sealed bytea NOT NULL);
CREATE TABLE gridctl.files (name text PRIMARY KEY, version bigint NOT NULL, sealed bytea NOT NULL);
CREATE TABLE gridctl.secrets (name text PRIMARY KEY, sealed bytea NOT NULL);
CREATE TABLE gridctl.controllers (
    url text PRIMARY KEY, seen timestamptz, seq bigint NOT NULL DEFAULT 0, problem text NOT NULL DEFAULT '');
CREATE TABLE gridctl.notices (
    key text PRIMARY KEY, sender text NOT NULL, begun timestamptz NOT NULL, sent boolean NOT NULL);
"""
_STATE = """
SELECT term,
       CASE WHEN leader_pid IN (SELECT pid FROM pg_locks WHERE locktype = 'advisory' AND granted)
            THEN leader ELSE '' END,
       last_seq, files_version, closed_by,
       ARRAY(SELECT url FROM gridctl.controllers ORDER BY url),
       (SELECT hash FROM gridctl.journal WHERE seq = %(seq)s)
FROM gridctl.cluster WHERE id = %(id)s
"""
#: The shared lock excludes nobody. It ends with the session, which shows at once that a controller is gone.
_REPORT = """
INSERT INTO gridctl.controllers SELECT %(url)s, now(), %(seq)s, %(problem)s FROM gridctl.cluster
WHERE id = %(id)s
ON CONFLICT (url) DO UPDATE SET seen = excluded.seen, seq = excluded.seq, problem = excluded.problem
RETURNING pg_try_advisory_lock_shared(0, hashtext(current_database() || url))
"""
_MEMBERS = """
SELECT url, date_part('epoch', now() - seen), seq, problem, hashtext(current_database() || url)::oid IN (
    SELECT objid FROM pg_locks WHERE locktype = 'advisory' AND classid = 0 AND objsubid = 2)
FROM gridctl.controllers ORDER BY url
"""


class State(NamedTuple):
    """The cluster at one moment."""

    term: int  #: rises with every election
    leader: str  #: its URL; empty while nobody holds the lock
    last_seq: int
    files_version: int
    closed_by: str  #: the controller that is moving the fleet back to its files
    urls: list[str]
    hash: str | None  #: of the record that was asked for


class Cluster:
    """One session with a fleet's tables. Methods raise `NoDatabase`."""

    def __init__(self, url: str, key: bytes) -> None:
        self.url, self.key = url, key
        self.database = Database(url)
        self.id = hashlib.sha256(b"gridctl cluster 1\n" + key).hexdigest()
        self._cipher = AESGCM(key)

    @classmethod
    def of(cls, home: Home) -> Self:
        """Return the cluster that a home belongs to, without connecting. Raises `ConfigError`."""
        folder = ha_folder(home)
        try:
            url, key = ((folder / name).read_text(encoding="utf-8").strip() for name in (URL_FILE, KEY_FILE))
            return cls(url, bytes.fromhex(key))
        except (OSError, ValueError):
            text = f"{URL_FILE} or {KEY_FILE} is missing or damaged: copy them from another controller"
            raise ConfigError(f"{folder}: {text}") from None

    def close(self) -> None:
        self.database.close()

    def create(self) -> None:
        self.database.run(_TABLES)
        self.database.run("INSERT INTO gridctl.cluster (id) VALUES (%(id)s)", {"id": self.id})

    def state(self, seq: int = 0) -> State:
        if not (rows := self.database.repeat(_STATE, {"id": self.id, "seq": seq})):
            raise self.unusable("it holds another fleet, or this one under a new key")
        return State(*rows[0])

    def report(self, url: str, seq: int, problem: str) -> None:
        """Record that a controller is alive."""
        self.database.repeat(_REPORT, {"id": self.id, "url": url, "seq": seq, "problem": problem})

    def forget(self, url: str) -> None:
        self.database.repeat("DELETE FROM gridctl.controllers WHERE url = %(url)s", {"url": url})

    def members(self) -> list[Member]:
        leader, found = self.state().leader, []
        for url, ago_s, seq, problem, connected in self.database.repeat(_MEMBERS):
            silent = not connected or ago_s is None or ago_s > 5 * REPORT_S
            role = "silent" if silent else "standby" if problem in ("", CUT_OFF) else "unfit"
            found.append(Member(url, "leader" if url == leader else role, ago_s, seq, problem))
        return found

    def secret(self, name: str, offer: bytes | None = None) -> bytes | None:
        """Return a secret that no file holds. The first `offer` stays for good."""
        if offer is not None:
            self.database.repeat(
                "INSERT INTO gridctl.secrets VALUES (%(name)s, %(sealed)s) ON CONFLICT DO NOTHING",
                {"name": name, "sealed": self.seal(f"secret {name}", offer)},
            )
        rows = self.database.repeat("SELECT sealed FROM gridctl.secrets WHERE name = %(n)s", {"n": name})
        return self.unseal(f"secret {name}", rows[0][0]) if rows else None

    def seal(self, what: str, content: bytes) -> bytes:
        """Encrypt `content` so that it opens only as `what`."""
        nonce = os.urandom(_NONCE_BYTES)
        return nonce + self._cipher.encrypt(nonce, content, what.encode())

    def unseal(self, what: str, sealed: bytes) -> bytes:
        try:
            return self._cipher.decrypt(sealed[:_NONCE_BYTES], sealed[_NONCE_BYTES:], what.encode())
        except (InvalidTag, ValueError):
            raise self.unusable(f"{what} was altered there") from None

    def unusable(self, why: str) -> NoDatabase:
        where = self.database.where
        return NoDatabase(f"the database at {where} is unusable: {why}; see docs/deploy/availability.md")
