"""One contract for both stores of the journal; the fence, the election and the files on PostgreSQL."""

import ctypes
import os
import random
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from gridagent.common.journal import (
    GENESIS,
    Journal,
    JournalError,
    JournalLocked,
    Writer,
    read,
    segments,
    verify,
)
from gridctl.config.ha_settings import Settings
from gridctl.errors import ConfigError, Refused
from gridctl.ha import journal as postgres_journal
from gridctl.ha.cluster import Cluster
from gridctl.ha.database import Database, NoDatabase
from gridctl.ha.election import Election
from gridctl.ha.files import SharedFiles
from gridctl.ha.journal import PostgresJournal
from gridctl.home import Home
from support.fleets.agents import wait_for
from support.services.postgres import PASSWORD, Link, Postgres


class Site:
    """An empty cluster in term 1. `cluster` reaches it through `link`."""

    def __init__(self, server: Postgres, root: Path, stack: ExitStack) -> None:
        self.root, self.keep = root, lambda thing: stack.enter_context(closing(thing))
        name, key, self.link = server.new_database(), os.urandom(32), self.keep(Link(server.port))
        self.cluster = self.keep(Cluster(server.url(name, self.link.port), key))
        self.direct = self.keep(Cluster(server.url(name), key))
        self.sql = self.direct.database.run
        self.cluster.create()
        self.next_term()

    def next_term(self) -> int:
        return self.sql("UPDATE gridctl.cluster SET term = term + 1 RETURNING term")[0][0]

    def journal(self, name: str = "journal", term: int = 1, *, direct: bool = False) -> PostgresJournal:
        made = self.keep(PostgresJournal(self.direct if direct else self.cluster, self.root / name, float))
        made.catch_up()
        made.term = term
        return made

    def home(self, name: str) -> tuple[Path, Callable[[], list[str]]]:
        for folder in ("trust/tokens", "ha"):
            (self.root / name / folder).mkdir(parents=True)
        return self.root / name, lambda: SharedFiles(Home.at(self.root / name)).sync(self.direct)


@pytest.fixture
def site(server: Postgres, tmp_path: Path) -> Iterator[Site]:
    with ExitStack() as stack:
        yield Site(server, tmp_path, stack)


def content(folder: Path) -> bytes:
    return b"".join(path.read_bytes() for path in segments(folder))


@pytest.mark.parametrize("store", ["files", "postgres"])
def test_the_contract_of_a_journal(site: Site, store: str) -> None:
    folder, dice = site.root / "journal", random.Random(1)

    def opened() -> Writer:
        return site.keep(Journal(folder, float)) if store == "files" else site.journal()

    journal, written = opened(), []
    assert (journal.last_seq, journal.head) == (0, GENESIS)
    with pytest.raises(JournalLocked):
        opened()
    with Journal(site.root / "reference", float) as reference:
        for seq in range(1, 41):
            text = "".join(dice.choices("a\0\n'\\%é😀\"", k=dice.choice([0, 9, 50_000])))
            entry = ("note", text[:9], {"z": text, "a": [dice.random(), 1 << 62, None]})
            written.append(journal.append(*entry))
            assert written[-1] == reference.append(*entry)
            with pytest.raises(JournalError, match="JSON"):
                journal.append("note", "x", {"a": object()})
            if dice.random() < 0.2:
                journal.close()
                with pytest.raises(JournalError, match="closed"):
                    journal.append(*entry)
                journal = opened()
            assert (journal.last_seq, journal.head) == (seq, written[-1].hash)
    assert list(read(folder)) == written
    assert verify(folder).ok
    assert content(folder) == content(site.root / "reference")


def test_an_earlier_term_writes_nothing_and_a_torn_mirror_heals(site: Site) -> None:
    old = site.journal("old")
    old.append("note", "old", {})
    new = site.journal("new", site.next_term())
    with pytest.raises(Refused, match="not the leader"):
        old.append("note", "old", {})
    new.append("note", "new", {})
    old.close()
    os.truncate(segments(site.root / "old")[0], 30)
    site.journal("old")
    assert [record.actor for record in read(site.root / "old")] == ["old", "new"]
    assert content(site.root / "old") == content(site.root / "new")


@pytest.mark.parametrize("lost", ["on_request", "on_answer"])
@pytest.mark.parametrize("deposed", [False, True])
def test_a_broken_connection_does_not_hide_the_outcome(site: Site, lost: str, deposed: bool) -> None:
    journal = site.journal()

    def breaks() -> None:
        site.link.heal()
        if deposed:
            site.next_term()
        raise OSError

    setattr(site.link, lost, breaks)
    written = not (deposed and lost == "on_request")
    if written:
        journal.append("note", "x", {})
    else:
        with pytest.raises(Refused, match="not the leader"):
            journal.append("note", "x", {})
    assert site.sql("SELECT count(*) FROM gridctl.journal")[0][0] == journal.last_seq == written


@pytest.mark.parametrize("lost", ["on_request", "on_answer"])
def test_the_next_term_settles_an_unknown_outcome(
    site: Site, lost: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    old = site.journal("old")
    setattr(site.link, lost, site.link.up.clear)
    with monkeypatch.context() as patch:
        patch.setattr(postgres_journal, "CALL_S", 1.0)
        with pytest.raises(Refused, match="may be in the journal"):
            old.append("note", "old", {})
    assert old.term == 0
    wait_for("the link is down", lambda: not site.link.up.is_set())
    new = site.journal("new", site.next_term(), direct=True)
    site.link.heal()  # a request that waited arrives now
    new.append("note", "new", {})
    old.catch_up()
    assert [r.actor for r in read(site.root / "old")] == ["old"] * (lost == "on_answer") + ["new"]


def test_a_damaged_or_older_database_is_not_followed(site: Site) -> None:
    journal = site.journal()
    for _ in range(2):
        journal.append("note", "x", {})
    site.sql("DELETE FROM gridctl.journal WHERE seq = 2; UPDATE gridctl.cluster SET last_seq = 1")
    with pytest.raises(NoDatabase, match="lacks record 2"):
        journal.catch_up()
    site.sql("UPDATE gridctl.journal SET sealed = substr(sealed, 2)")
    with pytest.raises(NoDatabase, match="record 1 was altered"):
        site.journal("other")


@pytest.mark.parametrize("password", ["{}x", "a@{}", "{}/a", "1/{}", "{}%zz", "{} a", "a@b?{}"])
def test_no_error_shows_the_password(server: Postgres, password: str) -> None:
    with pytest.raises((ConfigError, NoDatabase)) as caught:
        Database(server.url("postgres").replace(PASSWORD, password.format(PASSWORD))).run("SELECT")
    assert PASSWORD not in str(caught.value)


def elected(election: Election) -> int:
    return wait_for("it is elected", lambda: election.pulse(fit=True) or election.term())


def test_a_busy_leader_stays_and_a_hung_one_goes(site: Site) -> None:
    first, second = (
        site.keep(Election(site.direct, Settings(listen=f"127.0.0.1:{port}", history="", hung_s=2.5)))
        for port in (1, 2)
    )

    def outlasts_work() -> bool:  # a loaded machine may end a term by itself
        term = elected(first)
        ctypes.PyDLL(None).poll(None, 0, 1200)  # holds the interpreter's lock, like a garbage collection
        return first.term() == term

    wait_for("a term outlasts the work", outlasts_work)
    term = elected(first)
    assert elected(second) > term  # nothing pulses the first any more
    assert first.term() == 0


def test_files_converge_and_no_change_is_lost_in_silence(site: Site) -> None:
    homes, dice, lines = [site.home(name) for name in "abc"], random.Random(2), set()
    for number in range(60):
        root, sync = dice.choice(homes)
        with (root / "trust/issued.jsonl").open("a") as log:
            log.write(f"{number}\n")
        lines.add(str(number))
        if dice.random() < 0.5:
            assert sync() == []
    for _, sync in homes * 2:
        sync()
    (merged,) = {(root / "trust/issued.jsonl").read_text() for root, _ in homes}
    assert sorted(merged.split()) == sorted(lines)

    (a, sync_a), (b, sync_b), _ = homes
    for name in ("policy.toml", "trust/tokens/t", "trust/issuer.key", "trust/operator.key"):
        (a / name).write_text("first")
    (b / "policy.toml").write_text("second")
    assert (sync_a(), sync_b()) == ([], ["policy.toml"])
    assert [path.read_text() for path in sorted(b.glob("policy.*"))] == ["first", "second"]
    assert SharedFiles(Home.at(b)).conflicts() == [b / "policy.toml.conflict"]
    assert not (b / "trust/operator.key").exists()
    for name in ("trust/tokens/t", "trust/issuer.key"):
        (b / name).unlink()
    assert (sync_b(), sync_a()) == ([], [])
    assert not (a / "trust/tokens/t").exists()
    assert (a / "trust/issuer.key").read_text() == (b / "trust/issuer.key").read_text() == "first"
