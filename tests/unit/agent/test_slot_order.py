"""The order for slots that a rank gets from its agent, without a controller."""

import asyncio
import os
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest
from msgspec.structs import replace

from gridagent.common.home import Home
from gridagent.errors import OpFailed
from gridagent.node.checkpoint.orders import Orders
from gridagent.node.ops.snapshots import Snapshots
from gridagent.node.sessions.state import Session
from gridagent.wire import Ask, Cadence, Hello, Replication
from gridagent.wire.owner import Owner

ANN, BOB = (Owner(os.geteuid() + more, 100) for more in (1001, 1002))


def ask(folder: Path, owner: Owner, job: str = "lm", token: object = 7) -> Replication:
    folder.mkdir(exist_ok=True)
    store = SimpleNamespace(slots=None)
    agent = Snapshots(store, Orders(Home(folder)), folder.name, None, [], folder)
    session = Session(Hello("rank", "s", 1, job=job), 1, owner)
    answer = asyncio.run(agent.handle_request(session, Ask(id=1, kind="slot_order", args={"token": token})))
    return msgspec.convert(answer, Replication)


def test_all_nodes_give_a_job_one_series_that_no_other_user_job_or_run_gets(tmp_path: Path) -> None:
    order = ask(tmp_path / "n1", ANN)
    assert ask(tmp_path / "n2", ANN) == order == Replication(order.series, Cadence())
    others = [ask(tmp_path, BOB), ask(tmp_path, ANN, "other"), ask(tmp_path, ANN, token=8)]
    assert len({one.series for one in (order, *others)}) == 4


def test_it_lets_that_guests_job_keep_slots_on_the_node_and_nothing_else(tmp_path: Path) -> None:
    order, orders = ask(tmp_path, ANN), Orders(Home(tmp_path))
    assert orders.allows(ANN, "lm", order)
    assert not orders.allows(BOB, "lm", order)
    assert not orders.allows(ANN, "other", order)
    assert not orders.allows(ANN, "lm", replace(order, cadence=Cadence(5)))
    assert not orders.allows(ANN, "lm", replace(order, buddy="n2"))


@pytest.mark.parametrize("token", ["other 7", None, 1.5])
def test_a_token_is_a_number(tmp_path: Path, token: object) -> None:
    with pytest.raises(OpFailed):
        ask(tmp_path, ANN, token=token)
