"""Receivers that hang, flood, trickle or are misconfigured block no other receiver."""

import asyncio
import time
from pathlib import Path

import pytest

from support.services.notices import (
    Misbehaviour,
    NotifierHarness,
    config,
    floods,
    misbehaving_server,
    served,
    trickles,
)

HEADERS = b"HTTP/1.1 %d OK\r\nContent-Length: 1000000000000\r\n\r\n"


@pytest.mark.quick
@pytest.mark.parametrize("how", [trickles, floods])
@pytest.mark.parametrize("status", [200, 500])
def test_an_endless_response_body_is_not_read_in_full(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, how: Misbehaviour, status: int
) -> None:
    monkeypatch.setattr("gridctl.notify.send.WHOLE_S", 2.0)

    async def play() -> None:
        async with misbehaving_server(how, HEADERS % status) as port:
            harness = NotifierHarness(tmp_path, config(f'kind = "webhook"\nurl = "http://127.0.0.1:{port}/"'))
            harness.incident()
            await harness.until(lambda: bool(harness.deliveries()))
            assert harness.deliveries() == [("to0", "opened", "sent" if status == 200 else "failed")]
            await harness.close()

    asyncio.run(play())


def test_a_receiver_that_never_completes_its_response_times_out(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("gridctl.notify.send.WHOLE_S", 1.0)

    async def play() -> None:
        async with (
            misbehaving_server(trickles, b"HTTP/1.1 200 ") as web_port,
            misbehaving_server(trickles, b"220-") as mail_port,
        ):
            harness = NotifierHarness(
                tmp_path,
                config(
                    f'kind = "webhook"\nurl = "http://127.0.0.1:{web_port}/"',
                    f'kind = "mail"\nurl = "smtp://127.0.0.1:{mail_port}"\nsender = "a@b"\nto = ["c@d"]',
                ),
            )
            harness.incident()
            await harness.until(lambda: len(harness.deliveries()) == 2)
            assert {state for *_, state in harness.deliveries()} == {"failed"}
            await harness.close()

    asyncio.run(play())


def test_many_notifications_to_a_hung_receiver_do_not_block_another(tmp_path: Path) -> None:
    async def play() -> None:
        async with misbehaving_server(trickles, b"HTTP/1.1 200 ") as port, served() as server:
            hung = f'kind = "webhook"\nurl = "http://127.0.0.1:{port}"'
            harness = NotifierHarness(
                tmp_path, config(hung, hung, hung, hung, f'kind = "slack"\nurl = "{server.url}"')
            )
            for number in range(30):
                harness.incident(incident=f"i-{number}")
            await harness.until(lambda: len(server.received) == 30 and bool(harness.deliveries()))
            assert {receiver for receiver, *_ in harness.deliveries()} == {"to4"}
            await harness.close()

    asyncio.run(play())


@pytest.mark.parametrize(
    "receiver",
    [
        'kind = "slack"\nurl = "http://127.0.0.1:1"\nsecret = "schl\u00fcssel"',
        'kind = "webhook"\nurl = "env:NOTIFY_URL"',
        'kind = "mail"\nurl = "env:NOTIFY_URL"\nsender = "a@b"\nto = ["c@d"]',
        'kind = "mail"\nurl = "smtp://127.0.0.1:1"\nsender = "a\\r\\nBcc: x@y"\nto = ["c@d"]',
        'kind = "webhook"\nurl = "https://127.0.0.1:1"\nca = "/nowhere/ca.pem"',
        'kind = "webhook"\nurl = "http://127.0.0.1:123456"',
    ],
)
@pytest.mark.parametrize("url", ["http://127.0.0.1:SECRET", "smtp://[SECRET", "SECRET", "smtp://"])
def test_a_misconfigured_receiver_is_reported_and_retried_later(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, receiver: str, url: str
) -> None:
    monkeypatch.setenv("NOTIFY_URL", url)

    async def play() -> None:
        harness = NotifierHarness(tmp_path, config(receiver))
        harness.incident()
        await harness.until(lambda: bool(harness.deliveries()))
        assert harness.deliveries() == [("to0", "opened", "failed")]
        (late,) = harness.notifier.status().late
        assert late.next_unix_s > time.time()
        assert "SECRET" not in late.why
        await harness.close()

    asyncio.run(play())


def test_a_huge_retry_after_does_not_drop_the_notification(tmp_path: Path) -> None:
    async def play() -> None:
        async with misbehaving_server(floods, b"HTTP/1.1 503 no\r\nRetry-After: 999999\r\n\r\n") as port:
            harness = NotifierHarness(tmp_path, config(f'kind = "webhook"\nurl = "http://127.0.0.1:{port}/"'))
            harness.incident()
            await harness.until(lambda: bool(harness.deliveries()))
            assert harness.deliveries() == [("to0", "opened", "failed")], "not given up at once"
            await harness.close()

    asyncio.run(play())
