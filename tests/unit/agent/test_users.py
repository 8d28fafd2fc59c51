"""Names, claims and allowances of an agent's guests."""

import json
import os
import random
import threading
from pathlib import Path

import pytest
from msgspec.structs import replace

from gridagent import wire
from gridagent.common.home import AgentConfig
from gridagent.common.local.names import job_name_error
from gridagent.errors import Refused
from gridagent.node.users import allowance
from gridagent.node.users.accounts import Account
from gridagent.node.users.claims import flaw_in
from gridagent.node.users.names import job_of, uid_in
from gridagent.node.users.rights import as_owner
from gridagent.runner.rehearsed import check_program
from gridagent.wire.rehearsal import Program

HELLO = wire.Hello("rank", "s-uid7", 1, "j.uid7", 0, 1)
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")


def test_whatever_a_user_calls_a_job_its_name_is_valid_and_theirs() -> None:
    rng = random.Random(1)
    for _ in range(2000):
        wanted = ("a" + "".join(rng.choices([".uid", "7", "0", ".", ".uid7"], k=rng.randrange(30))))[:64]
        name = job_of(uid := rng.choice([7, 70, 77, 2**32 - 2]), wanted)
        assert (uid_in(name), job_name_error(name), job_of(uid, name)) == (uid, "", name)
        assert job_of(None, wanted) == wanted


@pytest.mark.parametrize(
    "message",
    [
        replace(HELLO, job="rehearsal-0123abcd.swap"),
        replace(HELLO, seat=wire.Seat(slot_of="j.uid8")),
        replace(HELLO, following=wire.Following("h", "j.uid7", 0, "s-uid8", True)),
        replace(HELLO, following=wire.Following("h", "j", 0, "s-uid7", True)),
        replace(HELLO, protection=wire.Protection(given_up=["s-uid8"])),
        replace(HELLO, facts={"a": "x" * 100_000}),
        wire.Progress("j.uid77", 0, 0, []),
        wire.Progress("j.uid7", 0, 0, [wire.StepEntry(1, 1.0, float("nan"))]),
        wire.Phase("h", "armed", 1e300),
        wire.Phase("h", "armed", 1.0, {"a": json.loads("[" * 99 + "]" * 99)}),
        wire.Farewell("failed", step=2**63),
    ],
)
def test_a_guest_speaks_only_of_its_own_and_within_bounds(message: wire.Message) -> None:
    assert flaw_in(message, 7)


def test_a_diverged_loss_is_no_flaw() -> None:
    diverged = wire.Progress("j.uid7", 0, 0, [wire.StepEntry(1, 2e9, 1.0, float("nan"), float("inf"))])
    assert flaw_in(HELLO, 7) == flaw_in(diverged, 7) == ""


def test_a_greedy_user_gets_their_share_and_no_more() -> None:
    rng, used, now_s, spent_s = random.Random(2), allowance.Allowance(), 0.0, 0.0
    for _ in range(5000):
        now_s += used.wait_s(now_s)
        assert spent_s <= allowance.BURST_S + allowance.SHARE * now_s + 1e-6
        used.spend(cost_s := rng.random() / 10, now_s)
        now_s, spent_s = now_s + cost_s, spent_s + cost_s
    assert spent_s >= allowance.SHARE * now_s


def test_one_process_cannot_pile_up_sessions(tmp_path: Path) -> None:
    account, names = Account(tmp_path / "agent.sock", 7), [*map(str, range(allowance.CONNECTIONS_MAX + 1))]
    assert all(account.admit(f"ended{name}", 1 << 23, ()) for name in names)
    assert [name for name in names if not account.admit(name, os.getpid(), ())] == names[-1:]
    assert account.admit(names[0], os.getpid(), ()), "it reconnects"


@needs_root
def test_only_one_thread_takes_a_users_rights_and_it_gives_them_back(tmp_path: Path) -> None:
    inside, seen, before = threading.Event(), [], (os.getgroups(), [])
    other = threading.Thread(
        target=lambda: inside.wait() and seen.append((os.getgroups(), os.listdir(tmp_path)))
    )
    other.start()
    with as_owner(wire.Owner(60701, 60701, (5,))):
        inside.set()
        other.join()
        with pytest.raises(PermissionError):
            os.listdir(tmp_path)
    assert seen == [before] == [(os.getgroups(), os.listdir(tmp_path))]


@needs_root
@pytest.mark.parametrize("theirs", ["job/train.py", "job/model.py", "job", "."])
def test_root_rehearses_no_code_that_a_user_can_change(tmp_path: Path, theirs: str) -> None:
    (folder := tmp_path / "job").mkdir()
    for name in ("train.py", "model.py"):
        (folder / name).touch()
    config = AgentConfig(node="n", listen="h:1", rehearsal_folders=[str(tmp_path)])
    check_program(program := Program(["python", "train.py"], str(folder)), config)
    os.chown(tmp_path / theirs, 60701, -1)
    with pytest.raises(Refused, match=f"other users can change {tmp_path / theirs}:"):
        check_program(program, config)
