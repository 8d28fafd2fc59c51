"""Move a home into PostgreSQL and back, and make the homes of further controllers.

The home's controller must be stopped. Each move can be run again after a failure. All raise `GridctlError`.
"""

import json
import os
import re
import shutil
import time
from contextlib import closing, suppress
from itertools import islice
from pathlib import Path

import msgspec

from gridagent.common.journal import GENESIS, Journal, read, read_verified
from gridctl.config.files import check_policy, holder_name, load_fleet
from gridctl.config.ha_settings import Settings, ha_folder, load_settings
from gridctl.errors import ConfigError, Refused, UsageError
from gridctl.ha.cluster import KEY_BYTES, KEY_FILE, URL_FILE, Cluster
from gridctl.ha.files import SYNCED_FILE, SharedFiles
from gridctl.ha.history import copy_history, prune_spool
from gridctl.ha.journal import BATCH_RECORDS, BATCH_S, PostgresJournal, load
from gridctl.history.storage.base import Store
from gridctl.history.storage.compact import HistoryPaths
from gridctl.history.storage.locate import store_at
from gridctl.home import Home
from gridctl.model.records import Audit
from gridctl.trust import Authority, people, write_file
from gridctl.trust.action_log import TrustAction, note

_DROP = "DROP SCHEMA IF EXISTS gridctl CASCADE"
_CLOSE = """
UPDATE gridctl.cluster SET term = term + 1, leader_pid = 0, closed_by = %(url)s
WHERE id = %(id)s AND closed_by IN ('', %(url)s) RETURNING term
"""


class Invitation(msgspec.Struct, frozen=True, kw_only=True):
    """All that a further controller needs. Whoever has it controls the fleet."""

    database: str
    key: bytes
    settings: Settings


def prepare(home: Home, database: str, listen: str, history: str) -> Invitation:
    """Check that `enable` can work, changing nothing."""
    load_fleet(home)
    Authority(home.trust)
    if load_settings(home):
        raise Refused("not-now", "this home is in PostgreSQL already: see `gridctl ha status`")
    if not (history := history or check_policy(home)[0].history.store):
        raise UsageError("give --history: an object storage URL, or a folder that all controllers mount")
    store, key = store_at(history), os.urandom(KEY_BYTES)
    settings = _settings({"listen": listen, "history": store.where})
    with suppress(ConfigError):
        key = Cluster.of(home).key  # of an attempt that was interrupted
    with closing(Cluster(database, key)) as cluster:
        run = cluster.database.run
        others = "SELECT id FROM gridctl.cluster WHERE id <> %(id)s OR leader <> ''"
        if run("SELECT to_regnamespace('gridctl')")[0][0] and (
            not run("SELECT to_regclass('gridctl.cluster')")[0][0] or run(others, {"id": cluster.id})
        ):
            text = "has a schema gridctl already: use an empty database, or `gridctl ha join` its fleet"
            raise Refused("not-now", f"{cluster.database.where} {text}")
    if (catalog := store.catalog()).sealed_seq:
        record = next(read(home.journal, catalog.sealed_seq - 1), None)
        if record is None or record.hash != catalog.sealed_hash:
            raise Refused("not-now", f"{store.where} holds another journal's history: choose an empty place")
    return Invitation(database=database, key=key, settings=settings)


def enable(home: Home, wanted: Invitation, audit: dict[str, str]) -> int:
    """Copy the journal, the files and the history. Returns the number of records."""
    own, shared = _own_store(home), store_at(wanted.settings.history)
    if shared.catalog().generation <= own.catalog().generation:  # else it outlived a lost database
        copy_history(own, shared)
    holder = holder_name(home)
    _write_access(home, wanted)
    with closing(Cluster.of(home)) as cluster, closing(PostgresJournal(cluster, home.journal)) as journal:
        cluster.database.run(f"BEGIN; {_DROP}")
        cluster.create()
        records, term = read_verified(home.journal, 0, GENESIS), 0
        while batch := list(islice(records, BATCH_RECORDS)):
            load(cluster, batch)
            term = max(term, *(record.data.get("term", 0) for record, _ in batch))
        journal.term = term + 1  # agents remember the fences of earlier terms
        cluster.database.run("UPDATE gridctl.cluster SET term = %(term)s", {"term": journal.term})
        cluster.database.run("COMMIT", deadline_s=BATCH_S)
        SharedFiles(home).sync(cluster)
        text = f"the journal moved to {cluster.database.where}"
        journal.append("audit", holder, Audit(what="ha-enable", text=text, rest=audit).stored())
        _register(home, cluster, wanted.settings)
        return journal.last_seq


def invitation(home: Home, settings: Settings) -> bytes:
    """Return the file that `join` reads."""
    cluster = Cluster.of(home)
    return msgspec.json.encode(Invitation(database=cluster.url, key=cluster.key, settings=settings)) + b"\n"


def join(home: Home, file: Path, listen: str, who: str) -> int:
    """Fill an empty home from the database. Returns the number of records."""
    try:
        with file.open("rb") as opened:
            found = msgspec.json.decode(opened.read(1 << 16), type=Invitation)
        cluster = Cluster(found.database, found.key)
    except (msgspec.MsgspecError, ValueError, RecursionError):
        raise UsageError(f"{file} was not written by `gridctl ha invite`") from None
    settings = _settings({**msgspec.structs.asdict(found.settings), "listen": listen})
    interrupted = False
    with suppress(ConfigError):
        interrupted = Cluster.of(home).id == cluster.id and not load_settings(home)
    if not interrupted and any(path.exists() for path in (home.trust, home.fleet_file, home.journal)):
        raise Refused("not-now", f"{home.config} holds a fleet already: set GRIDCTL_HOME to a new folder")
    with closing(cluster):
        if any(member.url == settings.url and member.role != "silent" for member in cluster.members()):
            raise Refused("not-now", f"another controller listens on {listen}: give this machine's address")
        store_at(settings.history).catalog()
        _write_access(home, found)
        home.trust.mkdir(mode=0o700, exist_ok=True)
        SharedFiles(home).sync(cluster)
        name = re.sub("[^A-Za-z0-9.]+", "-", f"controller-{listen}")[:63]
        serial = Authority(home.trust).write_identity(home.trust, "operator", name)
        note(
            home.trust,
            TrustAction(
                what="ha-join",
                target=f"operator/{name}",
                who=people.local_name(home.trust, who),
                t_unix_s=time.time(),
                reason="a further controller",
                serials=[serial],
            ),
        )
        SharedFiles(home).sync(cluster)
        with closing(PostgresJournal(cluster, home.journal)) as journal:
            journal.catch_up()
        _register(home, cluster, settings)
    return journal.last_seq


def disable(home: Home, settings: Settings, audit: dict[str, str], *, offline: bool) -> int:
    """Make this home the only controller's. Returns the number of records."""
    shared = store_at(settings.history)
    copy_history(shared, _own_store(home))  # the long part, while the others still work
    prune_spool(HistoryPaths(home.journal, home.spool, _own_store(home)))
    if offline:
        # Under another name, the agents' lease keeps this controller apart from any that still runs.
        home.holder_file.unlink(missing_ok=True)
        return _leave(home, {**audit, "text": "left the database without reading it: records may be missing"})
    with closing(Cluster.of(home)) as cluster:
        with closing(PostgresJournal(cluster, home.journal)) as journal:
            journal.catch_up()
            if not cluster.database.repeat(_CLOSE, {"id": cluster.id, "url": settings.url}):
                raise Refused("not-now", f"finish `gridctl ha disable` on {cluster.state().closed_by}")
            journal.catch_up()
        SharedFiles(home).sync(cluster)
        copy_history(shared, _own_store(home))
        records = _leave(home, {**audit, "text": f"the journal moved back from {cluster.database.where}"})
        cluster.database.repeat(_DROP, deadline_s=BATCH_S)
    return records


def _leave(home: Home, audit: dict[str, str]) -> int:
    (ha_folder(home) / "ha.toml").unlink()
    shutil.rmtree(ha_folder(home))
    with Journal(home.journal) as journal:
        return journal.append("audit", holder_name(home), Audit(what="ha-disable", rest=audit).stored()).seq


def _own_store(home: Home) -> Store:
    return store_at(check_policy(home)[0].history.store or str(home.history))


def _settings(values: dict[str, object]) -> Settings:
    try:
        return msgspec.convert(values, Settings)
    except msgspec.ValidationError as error:
        raise UsageError(f"--{error}") from None


def _write_access(home: Home, access: Invitation) -> None:
    folder = ha_folder(home)
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    (folder / SYNCED_FILE).unlink(missing_ok=True)
    write_file(folder / URL_FILE, f"{access.database}\n".encode(), 0o600)
    write_file(folder / KEY_FILE, f"{access.key.hex()}\n".encode(), 0o600)


def _register(home: Home, cluster: Cluster, settings: Settings) -> None:
    """The last step: ha.toml makes the home one of several."""
    add = "INSERT INTO gridctl.controllers (url) VALUES (%(url)s) ON CONFLICT DO NOTHING"
    cluster.database.repeat(add, {"url": settings.url})
    values = msgspec.structs.asdict(settings)
    text = "".join(f"{name} = {json.dumps(value, ensure_ascii=False)}\n" for name, value in values.items())
    write_file(ha_folder(home) / "ha.toml", text.encode(), 0o600)
