"""Notifications to real web servers, a mail server and Alertmanager, across restarts and failures."""

import asyncio
import contextlib
import hmac
import socket
import ssl
import subprocess
import sys
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from email import message_from_bytes
from email.message import Message
from ipaddress import ip_address
from pathlib import Path
from typing import Any

import httpx
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from gridagent.common import journal
from gridctl.model.records import parse
from gridctl.notify import send
from support.fleets.agents import free_port, wait_for
from support.fleets.command_line import data, gridctl
from support.fleets.swap_fleet import swap_fleet
from support.programs import need
from support.services.notices import NotifierHarness, Web, config, served

PATIENCE_S = 60.0


def test_a_page_is_sent_even_if_no_action_can_be_recommended(tmp_path: Path) -> None:
    async def play() -> None:
        async with served() as server:
            harness = NotifierHarness(tmp_path, config(f'kind = "webhook"\nurl = "{server.url}/hook"'))
            harness.notifier.fix_inputs = lambda _owns: {}["a defect"]
            harness.incident()
            harness.finding("critical")
            await harness.until(lambda: len(server.received) == 1)
            await harness.close()

    asyncio.run(play())


@pytest.mark.quick
def test_each_receiver_is_notified_once_and_gets_the_acknowledgement(tmp_path: Path) -> None:
    async def play() -> None:
        async with served() as server:
            harness = NotifierHarness(
                tmp_path,
                config(
                    f'kind = "webhook"\nurl = "{server.url}/hook"\nsecret = "k"',
                    f'kind = "slack"\nurl = "{server.url}/chat"',
                    f'kind = "pagerduty"\nurl = "{server.url}/v2/enqueue"\nsecret = "ROUTING"',
                ),
            )
            harness.incident()
            harness.finding("critical")
            await harness.until(lambda: len(harness.deliveries()) == 3)
            for _ in range(3):
                harness.finding("critical")
                await harness.notifier.tick()
            assert len(harness.deliveries()) == len(server.received) == 3, "repeated findings send nothing"
            by_path = {path: (body, headers, raw) for path, body, headers, raw in server.received}
            body, headers, raw = by_path["/hook"]
            assert headers["X-Gridctl-Signature"] == f"sha256={hmac.digest(b'k', raw, 'sha256').hex()}"
            assert (body["severity"], body["incidents"][0]["node"]) == ("critical", "n1")
            assert "gridctl incident ack i-1" in by_path["/chat"][0]["text"]
            event = by_path["/v2/enqueue"][0]
            assert (event["routing_key"], event["event_action"]) == ("ROUTING", "trigger")
            harness.state.write(
                parse(
                    "audit", {"what": "ack", "incident": "i-1", "who": "ann", "value": "", "reason": "mine"}
                )
            )
            await harness.until(lambda: len(harness.deliveries()) == 6)
            acked = [body for path, body, *_ in server.received if path == "/v2/enqueue"][1]
            assert (acked["event_action"], acked["dedup_key"]) == ("acknowledge", event["dedup_key"])
            harness.incident("closed", "it is repaired")
            await harness.until(lambda: len(harness.deliveries()) == 9)
            await harness.notifier.tick()
            assert harness.notifier.history.threads == {}
            await harness.close()

    asyncio.run(play())


def test_a_failed_notification_is_retried_even_by_the_next_controller(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("gridctl.control.incidents.notifier.RETRY_S", 0.05)

    async def play() -> None:
        server = Web()
        text = config(f'kind = "webhook"\nurl = "{server.url}/hook?token=SECRET"')
        harness = NotifierHarness(tmp_path, text)
        harness.incident()
        await harness.until(lambda: any(trial.count > 2 for trial in harness.notifier.retries.values()))
        assert harness.deliveries() == [("to0", "opened", "failed")], "journaled once, not per attempt"
        (late,) = harness.notifier.status().late
        assert "SECRET" not in late.why
        assert "SECRET" not in "".join(str(r.data) for r in journal.read(harness.home.journal))
        await harness.close()
        await server.start()
        server.answers = [500, 429, 302]
        harness = NotifierHarness(tmp_path, text)
        await harness.until(lambda: bool(server.received))
        await harness.until(lambda: harness.deliveries()[-1] == ("to0", "opened", "sent"))
        await harness.close()
        harness = NotifierHarness(tmp_path, text)
        for _ in range(5):
            await harness.notifier.tick()
        assert harness.deliveries().count(("to0", "opened", "sent")) == len(server.received) == 1, (
            "never twice"
        )
        await harness.close()
        await server.stop()

    asyncio.run(play())


def test_a_hung_receiver_does_not_block_the_others(tmp_path: Path) -> None:
    async def play() -> None:
        connections: list[asyncio.StreamWriter] = []
        hung = await asyncio.start_server(lambda _, writer: connections.append(writer), "127.0.0.1", 0)
        port = hung.sockets[0].getsockname()[1]
        async with served() as server:
            harness = NotifierHarness(
                tmp_path,
                config(
                    f'kind = "webhook"\nurl = "http://127.0.0.1:{port}"',
                    f'kind = "webhook"\nurl = "{server.url}"',
                ),
            )
            harness.incident()
            await harness.until(lambda: len(server.received) == 1 and bool(connections))
            await harness.close()
        assert connections, "the hung receiver was contacted too"
        hung.close()
        for writer in connections:
            writer.close()
            with contextlib.suppress(OSError):
                await writer.wait_closed()

    asyncio.run(play())


@contextlib.contextmanager
def running(command: list[str], ready: Callable[[], bool]) -> Iterator[None]:
    """Run a program and wait until it is ready."""
    process = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    try:
        wait_for("it answers", ready)
        yield
    finally:
        process.kill()
        process.wait()


def test_mail(tmp_path: Path) -> None:
    port, box = free_port(), tmp_path / "box"
    command = [sys.executable, "-m", "aiosmtpd", "-n", "-l", f"127.0.0.1:{port}"]

    def listens() -> bool:
        with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", port), 1.0):
            return True
        return False

    def mails() -> list[Message]:
        return [message_from_bytes(path.read_bytes()) for path in sorted((box / "new").glob("*"))]

    async def play() -> None:
        harness = NotifierHarness(
            tmp_path,
            config(
                f'kind = "mail"\nurl = "smtp://127.0.0.1:{port}"\nsender = "gridctl@example.org"\n'
                'to = ["oncall@example.org"]'
            ),
        )
        harness.incident(title="ecc\r\nBcc: all@example.org")
        await harness.until(lambda: len(mails()) == 1)
        harness.incident("closed", "done")
        await harness.until(lambda: ("to0", "closed", "sent") in harness.deliveries())
        await harness.close()

    with running([*command, "-c", "aiosmtpd.handlers.Mailbox", str(box)], listens):
        asyncio.run(play())
    first, last = sorted(mails(), key=lambda mail: "closed" in mail["Subject"])
    assert first["Bcc"] is None
    assert first["Subject"].startswith("[warning] ecc")
    assert first["References"] == last["References"], "one thread in a mail program"
    assert "gridctl incident show i-1" in str(first.get_payload())


@pytest.fixture
def alertmanager(tmp_path: Path) -> Iterator[str]:
    file = tmp_path / "alertmanager.yml"
    file.write_text("route:\n  receiver: none\nreceivers:\n- name: none\n")
    port = free_port()
    command = [
        need("prometheus-alertmanager"),
        f"--config.file={file}",
        f"--storage.path={tmp_path / 'am'}",
        f"--web.listen-address=127.0.0.1:{port}",
        "--cluster.listen-address=",
    ]
    url = f"http://127.0.0.1:{port}"

    def ready() -> bool:
        with contextlib.suppress(httpx.HTTPError):
            return httpx.get(f"{url}/-/ready").is_success
        return False

    with running(command, ready):
        yield url


def test_alertmanager_has_the_alert_until_it_is_over_and_is_silent_once_it_is_acknowledged(
    tmp_path: Path, alertmanager: str
) -> None:
    def alerts() -> list[dict[str, Any]]:
        found: list[dict[str, Any]] = httpx.get(f"{alertmanager}/api/v2/alerts").json()
        return found

    async def play() -> None:
        home = tmp_path / "home"
        home.mkdir()
        harness = NotifierHarness(home, config(f'kind = "alertmanager"\nurl = "{alertmanager}"'))
        harness.incident()
        harness.finding("critical")
        await harness.until(lambda: bool(alerts()))
        (alert,) = alerts()
        assert alert["status"]["state"] in ("active", "unprocessed")
        assert alert["labels"]["incident"] == "i-1"
        harness.state.write(
            parse("audit", {"what": "ack", "incident": "i-1", "who": "ann", "value": "", "reason": "mine"})
        )
        await harness.until(lambda: [a["status"]["state"] for a in alerts()] == ["suppressed"])
        (silence,) = httpx.get(f"{alertmanager}/api/v2/silences").json()
        assert (silence["createdBy"], silence["comment"]) == ("ann", "acknowledged by ann")
        harness.incident("closed", "repaired")
        await harness.until(lambda: alerts() == [] and not harness.notifier.history.threads)
        harness.incident()
        await harness.until(lambda: [a["status"]["state"] for a in alerts()] == ["active"])
        harness.finding("fatal")
        harness.incident("closed", "repaired")
        await harness.until(lambda: alerts() == [])
        await harness.close()

    asyncio.run(play())


def test_a_receiver_with_an_untrusted_certificate_is_sent_nothing(tmp_path: Path) -> None:
    """A certificate of a private CA is accepted only if notify.toml names that CA."""
    certificate, key = self_signed(tmp_path)

    async def play() -> None:
        async with served(server_context(certificate, key)) as server:
            receiver = f'kind = "webhook"\nurl = "https://127.0.0.1:{server.port}"\nsecret = "k"'
            harness = NotifierHarness(tmp_path, config(receiver, f'{receiver}\nca = "{certificate}"'))
            harness.incident()
            await harness.until(lambda: len(harness.deliveries()) == 2)
            assert sorted(harness.deliveries()) == [("to0", "opened", "failed"), ("to1", "opened", "sent")]
            (late,) = harness.notifier.status().late
            assert "CERTIFICATE_VERIFY_FAILED" in late.why
            assert len(server.received) == 1
            await harness.close()

    asyncio.run(play())


def self_signed(folder: Path) -> tuple[Path, Path]:
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "receiver")])
    now = datetime.now(UTC)
    certificate = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - timedelta(hours=1))
        .not_valid_after(now + timedelta(days=1))
        .add_extension(x509.SubjectAlternativeName([x509.IPAddress(ip_address("127.0.0.1"))]), critical=False)
        .sign(key, hashes.SHA256())
    )
    (folder / "r.crt").write_bytes(certificate.public_bytes(serialization.Encoding.PEM))
    form = (serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    (folder / "r.key").write_bytes(key.private_bytes(*form))
    return folder / "r.crt", folder / "r.key"


def server_context(certificate: Path, key: Path) -> ssl.SSLContext:
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(certificate, key)
    return context


def test_secrets_can_come_from_the_environment_or_a_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("KEY", " k \n")
    (tmp_path / "key").write_text("f\n")
    assert [send.resolve(text) for text in ("env:KEY", f"file:{tmp_path}/key", "plain")] == [
        "k",
        "f",
        "plain",
    ]
    for text in ("env:NONE", f"file:{tmp_path}/none"):
        with pytest.raises(send.DeliveryError):
            send.resolve(text)


def test_the_command_line() -> None:
    because = ("--yes", "--reason", "a test")
    with swap_fleet() as fleet:
        fleet.nodes("n1")
        port = free_port()
        text = config(f'kind = "webhook"\nurl = "http://127.0.0.1:{port}"')
        fleet.home.notify_file.write_text(text)
        (receiver,) = data(fleet.root, "notify", "status")["receivers"]
        assert (receiver["name"], receiver["threads"]) == ("to0", [])
        tried = gridctl(fleet.root, "notify", "test", expect=1)
        assert "ConnectError" in tried.stdout
        gridctl(fleet.root, "notify", "test", "nobody", expect=4)
        gridctl(fleet.root, "notify", "silence", "node=*", "--for", "1h", *because, expect=3)
        gridctl(fleet.root, "notify", "silence", "color=red", "--for", "1h", *because, expect=3)
        gridctl(fleet.root, "notify", "silence", "node=n1", "--for", "soon", *because, expect=2)
        gridctl(fleet.root, "notify", "silence", "node=n1", "--for", "2000-01-01", *because, expect=3)
        (silence,) = data(fleet.root, "notify", "silence", "node=n1", "job=llm-*", "--for", "4h", *because)
        assert data(fleet.root, "notify", "status")["silences"] == [silence]
        gridctl(fleet.root, "notify", "unsilence", silence["id"], *because)
        gridctl(fleet.root, "notify", "unsilence", silence["id"], *because, expect=4)
        assert data(fleet.root, "notify", "status")["silences"] == []
        fleet.home.notify_file.write_text("[[")
        assert "notify.toml" in data(fleet.root, "notify", "status")["error"]
