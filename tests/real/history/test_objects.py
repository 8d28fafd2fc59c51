"""The store in object storage, against a real S3 server (moto): the same layout, the same answers."""

import urllib.request
from collections.abc import Iterator
from pathlib import Path

import obstore
import pytest

from gridagent.common.journal import Journal
from gridctl.history import History, HistoryError
from gridctl.history.storage.base import StoreError
from gridctl.history.storage.compact import HistoryPaths, compact
from gridctl.history.storage.locate import store_at
from gridctl.history.storage.stats import stats
from gridctl.home import Home
from gridctl.model.policy import Retention
from support.services.s3 import moto


@pytest.fixture(scope="module")
def endpoint() -> Iterator[str]:
    with moto() as (url, _):
        yield url


@pytest.fixture
def place(tmp_path: Path, endpoint: str, monkeypatch: pytest.MonkeyPatch) -> HistoryPaths:
    settings = {"ACCESS_KEY_ID": "a", "SECRET_ACCESS_KEY": "b", "REGION": "us-east-1", "ALLOW_HTTP": "true"}
    for name, value in {**settings, "ENDPOINT_URL": endpoint}.items():
        monkeypatch.setenv(f"AWS_{name}", value)
    bucket = tmp_path.name.replace("_", "-")
    with urllib.request.urlopen(urllib.request.Request(f"{endpoint}/{bucket}", method="PUT")):
        pass
    return HistoryPaths.for_home(Home.at(tmp_path), Retention(store=f"s3://{bucket}/a/history"))


def fill(place: HistoryPaths, first: int = 0) -> None:
    with Journal(place.journal) as log:
        for number in range(first, first + 30):
            log.append("incident", "x", {"incident": f"i{number}", "state": "open"})


@pytest.mark.quick
def test_the_archive_is_written_to_and_read_from_the_bucket(place: HistoryPaths) -> None:
    fill(place)
    before = History(place.journal).query("FROM incidents ORDER BY ALL")
    assert compact(place, Retention()).sealed_seq == 30
    for path in place.journal.glob("*.jsonl"):
        path.rename(path.with_suffix(".away"))
    history = History(place.journal, place.store)
    assert history.query("FROM incidents ORDER BY ALL") == before
    for path in place.journal.glob("*.away"):
        path.rename(path.with_suffix(".jsonl"))
    fill(place, 30)
    assert compact(place, Retention()).sealed_seq == 60
    assert history.query("SELECT count(*) FROM incidents")[1] == [(60,)]
    assert stats(place, Retention()).problem == ""


def test_queries_cannot_read_other_objects_of_the_bucket(place: HistoryPaths) -> None:
    fill(place)
    compact(place, Retention())
    url = place.store.url("").removesuffix("a/history/")
    obstore.put(obstore.store.from_url(url), "secret.txt", b"secret")
    with pytest.raises(HistoryError, match="Permission"):
        History(place.journal, place.store).query(f"FROM read_text('{url}secret.txt')")


def test_the_second_of_two_concurrent_compactions_fails(place: HistoryPaths) -> None:
    fill(place)
    mine, other = store_at(place.store.where), store_at(place.store.where)
    theirs = other.catalog()
    compact(HistoryPaths(place.journal, place.spool, mine), Retention())
    with pytest.raises(StoreError, match="committed first"):
        other.replace(theirs)
    assert other.catalog().sealed_seq == 30


def test_a_damaged_object_is_rebuilt(place: HistoryPaths) -> None:
    fill(place)
    compact(place, Retention())
    path = place.store.catalog().files_for("records")[0].path
    obstore.put(obstore.store.from_url(place.store.where), path, b"PAR1 nothing PAR1")
    assert len(History(place.journal, place.store).query("FROM records")[1]) == 30
    assert compact(place, Retention(), rebuild=True).damaged == (place.store.url(path),)
    assert len(History(place.journal, place.store).query("FROM records")[1]) == 30


def test_a_missing_bucket_is_reported(place: HistoryPaths) -> None:
    fill(place)
    with pytest.raises(StoreError, match="no-such-bucket"):
        compact(HistoryPaths(place.journal, place.spool, store_at("s3://no-such-bucket/x")), Retention())
