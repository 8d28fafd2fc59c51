"""The controller's main loop: a failing service is logged and does not stop the others."""

import asyncio
import inspect
import logging
from pathlib import Path

import pytest

from gridctl.control.controller import Controller
from gridctl.control.services import Service, run_forever
from gridctl.errors import GridctlError, Refused
from gridctl.home import Home
from gridctl.trust.authority import Authority


def test_a_part_that_fails_is_tried_again_and_holds_up_no_other(caplog: pytest.LogCaptureFixture) -> None:
    turns: list[str] = []
    enough = asyncio.Event()

    async def failing() -> None:
        turns.append("failing")
        if len(turns) > 6:
            return
        raise ZeroDivisionError("one") if len(turns) < 5 else Refused("disk-full", "two")

    async def working() -> None:
        turns.append("working")
        if len(turns) == 10:
            enough.set()

    async def both() -> None:
        loop = asyncio.create_task(
            run_forever([Service("the first", failing), Service("the second", working)], 0.0)
        )
        await asyncio.wait_for(enough.wait(), 60)
        loop.cancel()

    with caplog.at_level(logging.WARNING):
        asyncio.run(both())
    assert turns[:10] == ["failing", "working"] * 5
    assert [record.message for record in caplog.records] == [
        "the first failed, will retry: one",
        "the first failed, will retry: two",
    ], "once each"
    assert "ZeroDivisionError" in caplog.text, "with a traceback"


def test_the_controller_exits_with_an_error_when_its_loop_ends(tmp_path: Path) -> None:
    home = Home.at(tmp_path)
    Authority.ephemeral(home.trust, "f")
    home.fleet_file.write_text('[fleet]\nname = "f"\n')

    async def ended() -> None:
        controller = Controller(home)
        await controller.start()
        assert controller._service_loop is not None
        controller._service_loop.cancel()
        try:
            await asyncio.wait_for(controller.wait_until(asyncio.Event()), 60)
        finally:
            await controller.close()

    with pytest.raises(GridctlError, match="loop exited; please report this bug"):
        asyncio.run(ended())


def test_every_service_is_closed_once_and_after_those_that_use_it(tmp_path: Path) -> None:
    home, closed = Home.at(tmp_path), []
    Authority.ephemeral(home.trust, "f")
    home.fleet_file.write_text('[fleet]\nname = "f"\n')

    def watch(name, part):
        async def close(real=part.close):
            closed.append(name)
            await real()

        part.close = close

    async def run() -> None:
        controller = Controller(home)
        parts = vars(controller.fleet) | vars(controller)
        parts = {
            k: part for k, part in parts.items() if inspect.iscoroutinefunction(getattr(part, "close", 0))
        }
        for name, part in parts.items():
            watch(name, part)
        await controller.start()
        await controller.close()
        assert sorted(closed) == sorted(parts)

    asyncio.run(run())
    actors = "maintenance_manager spare_pool protector prover drain_manager rehearsals ladder replica_keeper"
    for order in (
        *(f"{actor} runs" for actor in actors.split()),
        "drain_manager notices runs allocations schedulers notifier poll streams archiver monitor agents",
    ):
        assert [name for name in closed if name in order.split()] == order.split()
