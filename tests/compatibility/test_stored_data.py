"""Today's code reads the homes that a release wrote: history, trust, checkpoints, snapshots."""

import io
import json
import re
from contextlib import closing

import pytest

from compatibility.cli_site import CHECKPOINT_STEP, LAST_STEP, SNAPSHOT_STEP, YES, unpack
from compatibility.forked_site import ForkedSite
from compatibility.releases import having
from gridagent.node.checkpoint import keys, snapshot_file
from gridagent.wire import Release, Terms
from gridctl.trust.escrow import Escrow
from support.marks import in_rotation

*EARLIER, NEWEST = having("homes.tar.gz")
#: JSON keys of the live status, for ways to recover that are gone. The changelog has the upgrade step.
REMOVED_KEYS = re.compile(
    r"\.protection\.(sends_once|aborted_step|goes_back|must_go_back|costs\.(undo_s|obstacle))$"
    r"|\.ranks\[\]\.mark$|\.status\.marks(\.\w+)?$"
)


@pytest.fixture
def facts(release):
    return json.loads((release / "facts.json").read_text())


def content(snapshot, root):
    """Return a snapshot's content, decrypted with the stored escrow key if it is encrypted."""
    file = io.BytesIO(snapshot.read_bytes())
    if not (header := snapshot_file.read_header(file)):
        return file.read()
    escrow, offers = Escrow(root / "operator/trust", "default"), keys.Offers("n1")
    terms = Terms(offers.make(), "n1", "default", header.key.checkpoint, 1e12, "not_attested")
    (key,) = offers.redeem(Release(terms, escrow.release([header.key], terms), []))
    plain = snapshot_file.decrypting(file, header, key)
    segments = []
    while file.tell() < len(file.getbuffer()):
        segments.append(plain.read1(snapshot_file.SEGMENT_BYTES))
    return b"".join(segments)


@pytest.fixture
def site(release, facts, tmp_path_factory):
    """The stored homes, an hour later, with only their controller."""
    root = unpack(release / "homes.tar.gz", tmp_path_factory.mktemp("stored"))
    with closing(ForkedSite(root, f"{facts['day']}T01:00")) as site:
        site.stored_snapshots = {path.name[0]: content(path, root) for path in root.glob("n?/snapshots/*/*")}
        site.watch("--listen", "127.22.0.9:7440")
        yield site


def restore_the_job(site):
    site.serve()
    site.limit(CHECKPOINT_STEP + 2)
    site.ranks = site.train("kept", 7503, "--resume")
    site.park()
    site.until(lambda: site.state_of("kept") == "resuming")
    assert [trial["outcome"] for trial in site.data("checkpoint", "restore", "kept", *YES)] == ["restored"]
    site.reach(CHECKPOINT_STEP + 2)


@pytest.mark.parametrize("release", [*EARLIER, NEWEST], ids=lambda path: path.name)
def test_the_journal_and_the_history_are_complete_and_the_snapshots_open(site, facts):
    assert sorted(site.stored_snapshots) == ["0", "1"]
    count = len(facts["journal"])
    assert site.data("sql", f"SELECT seq, hash FROM events ORDER BY seq LIMIT {count}") == facts["journal"]
    assert "the board is replaced" in site.run("gridctl", "incident", "report", facts["ids"]["incident"])
    assert site.data("run", "show", facts["ids"]["run"])["state"] == "done"


@pytest.mark.parametrize("release", [NEWEST, *in_rotation(*EARLIER)], ids=lambda path: path.name)
def test_the_job_resumes_from_the_checkpoint_and_the_snapshot(site, facts):
    restore_the_job(site)
    site.run("gridctl", "checkpoint", "stop", "kept", *YES)
    site.run("gridctl", "snapshot", "kept", "--every", SNAPSHOT_STEP, "--disk-every", SNAPSHOT_STEP, *YES)
    before = set(site.root.glob("n?/snapshots/*/*.snapshot"))
    site.reach(SNAPSHOT_STEP + 5)
    site.until(lambda: len(set(site.root.glob("n?/snapshots/*/*.snapshot")) - before) == 2)
    answers = site.json_keys(facts["json_keys"], **facts["ids"])
    gone = {
        query: [key for key in sorted(set(keys) - set(answers[query])) if not REMOVED_KEYS.search(key)]
        for query, keys in facts["json_keys"].items()
    }
    assert {query: keys for query, keys in gone.items() if keys} == {}

    # A snapshot serves only its own run, so the stored ones get this run's name and replace its own.
    label = re.compile(rb"series [0-9a-f]+ rank [0-9] epoch [0-9]")
    for path in set(site.root.glob("n?/snapshots/*/*.snapshot")) - before:
        path.write_bytes(label.sub(label.search(path.read_bytes())[0], site.stored_snapshots[path.name[0]]))
    site.end(site.ranks[1:])
    site.limit(LAST_STEP)
    site.until(lambda: site.state_of("kept") == "standing")
    plan = site.data("recover", "rank", "kept", "--from", "disk")
    assert plan["cost"]["steps_lost"] > 0
    site.run("gridctl", "recover", "apply", plan["id"], *YES)
    site.reach(LAST_STEP)
    for ours, stored in zip(site.digests(), facts["digests"], strict=True):
        steps = list(map(str, range(CHECKPOINT_STEP, LAST_STEP)))
        assert [ours[step] for step in steps] == [stored[step] for step in steps]
