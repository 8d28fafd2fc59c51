"""Today's code reads the homes that a release wrote: history, trust, routes, checkpoints, snapshots."""

import io
import json
import re
import ssl
from contextlib import closing

import httpx
import pytest

from compatibility.cli_site import CHECKPOINT_STEP, LAST_STEP, NODES, SNAPSHOT_STEP, YES, Site, unpack
from compatibility.releases import having
from gridagent.checkpoint import keys, snapshot_file
from gridagent.wire import Release, Terms
from gridctl.trust.escrow import Escrow


@pytest.fixture(scope="module", params=having("homes.tar.gz"), ids=lambda path: path.name)
def release(request):
    return request.param


@pytest.fixture(scope="module")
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


@pytest.fixture(scope="module")
def site(release, facts, tmp_path_factory):
    """The stored fleet, an hour later, with its job restored from the stored checkpoint."""
    root = unpack(release / "homes.tar.gz", tmp_path_factory.mktemp("stored"))
    with closing(Site(root, f"{facts['day']}T01:00")) as site:
        site.stored_snapshots = {path.name[0]: content(path, root) for path in root.glob("n?/snapshots/*/*")}
        site.watch("--listen", "127.22.0.9:7440")
        site.serve()
        site.limit(CHECKPOINT_STEP + 2)
        site.ranks = site.train("kept", 7503, "--resume")
        site.park()
        site.until(lambda: site.state_of("kept") == "resuming")
        (site.restore,) = site.data("checkpoint", "restore", "kept", *YES)
        site.reach(CHECKPOINT_STEP + 2)
        yield site


def test_the_journal_and_the_history_are_complete(site, facts):
    count = len(facts["journal"])
    assert site.data("sql", f"SELECT seq, hash FROM events ORDER BY seq LIMIT {count}") == facts["journal"]
    assert "the board is replaced" in site.run("gridctl", "incident", "report", facts["ids"]["incident"])
    assert site.data("run", "show", facts["ids"]["run"])["state"] == "done"


def is_unrouted(answer):
    return answer.status_code == 405 or (answer.status_code == 404 and b"Not Found" in answer.read())


def test_no_route_is_gone(site, release):
    """A route that exists refuses the malformed body by itself, and not by the router's 404 or 405."""
    trust = site.root / "operator/trust"
    # This process is on today's clock, so it cannot check the stored certificates.
    tls = ssl.create_default_context()
    tls.check_hostname, tls.verify_mode = False, ssl.CERT_NONE
    tls.load_cert_chain(trust / "operator.crt", trust / "operator.key")
    socket = httpx.HTTPTransport(uds=str(site.root / "operator/controller.sock"))
    with (
        httpx.Client(transport=socket, base_url="http://controller") as controller,
        httpx.Client(verify=tls, trust_env=False, base_url=f"https://{NODES['n1']}:7443") as agent,
        httpx.Client(verify=tls, trust_env=False, base_url="https://127.22.0.9:7440") as join,
    ):
        for line in (release / "routes.txt").read_text().splitlines():
            server, method, path = line.split()
            client = {"controller": controller, "agent": agent, "join": join}[server]
            if path == "/v1/stop":
                assert client.options(path).status_code == 405
                continue
            with client.stream(method, path, content=b"?" * (method != "GET"), timeout=120) as answer:
                assert answer.status_code == 200 or not path.startswith("/v1/view/"), line
                assert answer.status_code == 200 or not is_unrouted(answer), line
        assert is_unrouted(controller.get("/v1/none"))
        assert is_unrouted(agent.get("/v1/none"))


def test_the_job_resumes_from_the_checkpoint_and_the_snapshot(site, facts):
    assert site.restore["outcome"] == "restored"
    site.run("gridctl", "checkpoint", "stop", "kept", *YES)
    site.run("gridctl", "replicate", "kept", "--every", SNAPSHOT_STEP, "--disk-every", SNAPSHOT_STEP, *YES)
    before = set(site.root.glob("n?/snapshots/*/*.snapshot"))
    site.reach(SNAPSHOT_STEP + 5)
    site.until(lambda: len(set(site.root.glob("n?/snapshots/*/*.snapshot")) - before) == 2)
    answers = site.json_keys(facts["json_keys"], **facts["ids"])
    gone = {query: sorted(set(keys) - set(answers[query])) for query, keys in facts["json_keys"].items()}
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
