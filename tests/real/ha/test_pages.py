"""What each kind of receiver gets from a leader that ends while it sends, and from the next one."""

import asyncio
import email
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from aiosmtpd.smtp import SMTP

from gridctl.control.failover.controller import SharedReceipts
from gridctl.control.incidents.notifier import Receipts
from support.services.notices import NotifierHarness, config, served

KEYS = {
    "pagerduty": lambda raw: json.loads(raw)["dedup_key"],
    "alertmanager": lambda raw: [alert["labels"] for alert in json.loads(raw)],
    "webhook": lambda raw: json.loads(raw)["message_id"],
    "mail": lambda raw: email.message_from_bytes(raw)["Message-ID"],
}


class LapsedClaims(SharedReceipts):
    """As once a dead sender's claim has run out. test_trouble.py has the database's part."""

    claim, keep, release = Receipts.claim, Receipts.keep, Receipts.release


def leader(home: Path, text: str, role: SimpleNamespace) -> NotifierHarness:
    made = NotifierHarness(home, config(text, route='group_by = ["job"]\nagain_s = 0\n'))
    made.notifier.receipts = LapsedClaims(role, made.state)
    return made


@asynccontextmanager
async def receiver(kind: str) -> AsyncIterator[tuple[str, list[Any]]]:
    """Yield its lines of notify.toml, and the requests, each ending with its body."""

    async def take(_server: object, _session: object, envelope: Any) -> str:
        web.received.append((envelope.content,))
        return "250 OK"

    smtp = await asyncio.get_running_loop().create_server(
        lambda: SMTP(SimpleNamespace(handle_DATA=take), hostname="test"), "127.0.0.1", 0
    )
    async with served() as web, smtp:
        url = f"smtp://127.0.0.1:{smtp.sockets[0].getsockname()[1]}" if kind == "mail" else web.url
        yield f'kind = "{kind}"\nurl = "{url}"\nsecret = "s"\nsender = "a@b.c"\nto = ["d@b.c"]', web.received


@pytest.mark.parametrize("kind", KEYS)
def test_a_repeat_has_the_same_key_though_the_incidents_changed(tmp_path: Path, kind: str) -> None:
    async def check() -> None:
        async with receiver(kind) as (text, got):
            old = leader(tmp_path, text, SimpleNamespace(term=1))
            old.notifier._write = lambda *_: False  # it dies before the record
            old.incident()
            await old.notifier.tick()
            await asyncio.gather(*old.notifier._sending.values())
            await old.close()
            new = leader(tmp_path, text, SimpleNamespace(term=2))
            new.incident("closed")
            await new.until(lambda: len(new.deliveries()) == 2)
            assert [event for _, event, _ in new.deliveries()] == ["opened", "closed"]
            new.incident(incident="i-2")
            await new.until(lambda: len(new.deliveries()) == 3)
            await new.close()
            first, repeat, *_, other = (KEYS[kind](request[-1]) for request in got)
            assert first == repeat != other

    asyncio.run(check())


@pytest.mark.parametrize("kind", [*KEYS, "slack"])
def test_a_deposed_leader_sends_nothing_and_the_next_one_does(tmp_path: Path, kind: str) -> None:
    async def check() -> None:
        async with receiver(kind) as (text, got):
            for term, count in ((0, 0), (2, 1), (0, 1)):  # the last would refresh Alertmanager
                it = leader(tmp_path, text, role := SimpleNamespace(term=1))
                if not count:
                    it.incident()
                await it.notifier.tick()
                if kind == "mail":  # its thread asks at any time
                    role.term = term
                await asyncio.sleep(0)  # it has its claim, and connects
                role.term = term
                await asyncio.gather(*it.notifier._sending.values())
                assert (len(got), len(it.deliveries()), it.notifier.retries) == (count, count, {})
                await it.close()

    asyncio.run(check())
