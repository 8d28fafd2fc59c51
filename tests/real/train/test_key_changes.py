"""Keys are rotated, split and replaced under real jobs, which must end as if nothing had happened."""

import itertools
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import pytest

from gridagent.common.enrolment import JoinToken
from gridagent.common.home import Home
from gridagent.common.journal import read
from gridagent.node.joining.command import join_with_token
from gridagent.node.joining.request import Wish
from gridagent.wire import Cadence, Schedule
from gridctl.cli.exits import Exit
from gridctl.client import routes
from gridctl.client.api import Client
from gridctl.errors import Refused
from gridctl.model.plans import Gate
from gridctl.model.recovery.checkpoints import CheckpointRequest
from gridctl.model.runbooks import ROLLBACK
from gridctl.trust import Authority
from support.fleets.agents import wait_for
from support.fleets.checkpoint_commands import do, is_identical, refused, requeue, taken, wait_resumed
from support.fleets.command_line import data, gridctl
from support.fleets.crash_fleet import CrashFleet
from support.fleets.drill import Drill, drill
from support.fleets.fleet import Job
from support.fleets.standbys import YES
from support.services.root_key import PASSPHRASE, authority_with_root_key

pytestmark = pytest.mark.rotating


@pytest.fixture
def fleet(monkeypatch: pytest.MonkeyPatch) -> Iterator[CrashFleet]:
    monkeypatch.setattr(Authority, "ephemeral", authority_with_root_key)
    with closing(CrashFleet(3)) as made:
        yield made


def change(it: Drill, verb: str, *, force: bool = False) -> list[str]:
    request = CheckpointRequest(name="default", force=force, gate=Gate(who="ann", reason="test", yes=True))
    with closing(Client(it.home)) as client:
        return client.request(routes.CHECKPOINT_KEY, request, verb=verb)


@contextmanager
def rotating(it: Drill) -> Iterator[None]:
    """Rotate, and retire if that is allowed, again and again."""
    done = threading.Event()

    def loop() -> None:
        for turn in itertools.count():
            change(it, "rotate")
            with suppress(Refused):
                change(it, "retire")
            if turn and done.wait(0.02):
                return

    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(loop)
        try:
            yield
        finally:
            done.set()
        running.result()


def split(it: Drill, folder: Path) -> list[str]:
    """Leave the key locked, and return the options that unlock it."""
    given = [f"--share={folder / name}.share" for name in "ac"]
    for verb, *words in (("split", str(folder), "--holders=a,b,c", *YES), ("unlock", *given), ("lock", *YES)):
        gridctl(it.home.state, "keys", verb, "default", *words)
    return given


def test_rotation_during_a_swap_a_restore_and_an_outage_strands_nothing(fleet: CrashFleet) -> None:
    with drill(fleet, Job(world=2)) as it:
        plan = it.plan(runbook="checkpoint", schedule=Schedule(every_steps=10))
        change(it, "rotate")
        with pytest.raises(Refused, match=f"plan {plan.id} would give"):
            change(it, "retire", force=True)
        with rotating(it):
            assert it.apply(plan).state == "done"
            it.do(node="n2")
            checkpoint = taken(it)
            gridctl(it.home.state, "uncordon", "n2", *YES)
            requeue(it)
            assert do(it, "restore", *YES)[-1]["checkpoint"] == checkpoint.id
            wait_resumed(it, checkpoint.step)
        it.release()
        do(it, "start", "--every", "10", *YES)
        newest = taken(it)
        fleet.node(3).end()
        with pytest.raises(Refused, match="unknown what else needs the keys"):
            change(it, "retire")
        fleet.node(3).start("--allow-damage")
        wait_for("n3 is back", lambda: all(node["reachable"] for node in data(it.home.state, "nodes")))
        wait_for("n3 knows its ranks", lambda: fleet.node(3).client().status().complete)
        assert newest.id not in str(change(it, "retire"))
        fleet.node(3).end()
        assert change(it, "rotate") == [it.run.name]
        requeue(it)
        assert do(it, "restore", *YES)[-1]["checkpoint"] == newest.id
        is_identical(it, newest.step)


def test_a_job_writes_under_a_locked_key_and_resumes_once_it_is_unlocked(
    fleet: CrashFleet, tmp_path: Path
) -> None:
    with drill(fleet, Job(world=2), spares=0, policy="auto = true\n") as it:
        given, backup = split(it, tmp_path / "shares"), (str(tmp_path / "backup"), "--passphrase-file", "-")
        change(it, "rotate")
        do(it, "start", "--every", "10", *YES)
        checkpoint = taken(it)
        assert "is locked" in refused(it, "verify")

        gridctl(it.home.state, "backup", "create", *backup, types=PASSPHRASE)
        disks = [f"--from={fleet.node(number).home}" for number in (1, 2)]
        export = (
            "checkpoint",
            "export",
            it.run.name,
            str(tmp_path / "out"),
            "--backup",
            *backup,
            *disks,
            *YES,
        )
        for count, code in enumerate((Exit.REFUSED, Exit.REFUSED, Exit.OK)):
            gridctl(tmp_path / "laptop", *export, *given[:count], types=PASSPHRASE, expect=code)
        assert any((tmp_path / "out").iterdir())

        requeue(it)
        wait_for(
            "it asks", lambda: any("then restored" in r.data.get("text", "") for r in read(it.home.journal))
        )
        gridctl(it.home.state, "keys", "unlock", "default", *given)
        is_identical(it, checkpoint.step)


def test_a_recovery_from_snapshots_waits_for_the_shares_and_outlasts_rotation(
    fleet: CrashFleet, tmp_path: Path
) -> None:
    with drill(fleet, Job("fsdp", world=2)) as it:
        given = split(it, tmp_path / "shares")
        it.do(runbook="replicate", cadence=Cadence(memory_steps=5))
        change(it, "rotate")
        with pytest.raises(Refused, match="still in use"):
            change(it, "retire", force=True)
        it.hold(17)
        it.kill(1)
        it.release()
        it.wait_stalled()
        with pytest.raises(Refused, match="is locked"):
            it.plan(runbook=ROLLBACK)
        gridctl(it.home.state, "keys", "unlock", "default", *given)
        with rotating(it):
            it.do(runbook=ROLLBACK)
        it.finish()


def test_a_job_trains_through_a_new_issuer_and_then_swaps(fleet: CrashFleet) -> None:
    with drill(fleet, Job(world=2)) as it:
        home = it.home.state
        do(it, "start", "--every", "10", *YES)
        checkpoint = taken(it)
        do(it, "pin", *YES)
        it.client.request(routes.LISTEN, "127.0.0.1:0")
        gridctl(home, "keys", "replace-issuer", "--passphrase-file", "-", *YES, types=PASSPHRASE)
        it.hold(12)
        token = JoinToken.decode(data(home, "enroll", "n[1-3]")["token"])
        for agent in fleet.agents.values():
            join_with_token(token, Home(agent.home), Wish([]))
            agent.end()
            agent.start("--allow-damage")
        it.release()
        it.run.wait_sessions()
        wait_for("all are back", lambda: all(node["reachable"] for node in data(home, "nodes")))
        assert do(it, "verify", name=checkpoint.id)[0]["outcome"] == "verified"
        it.do(node="n2")
        assert taken(it, "memory").state == "written"
        assert it.finish() == 0
