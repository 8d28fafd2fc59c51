"""The console in a browser: access control, a real Chromium, and cleanup on exit."""

import asyncio
import json
import os
import re
import signal
import subprocess
import time
from base64 import b64decode
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from support.fleets.command_line import COMMAND, environment
from support.fleets.swap_fleet import SwapFleet, swap_fleet
from support.programs import need

pytest.importorskip("textual_serve", reason="pip install '.[serve]'")
PATIENCE_S = 150.0
#: The picture in docs is made by this test: GRIDCTL_SNAPSHOTS=write.
PICTURE = Path(__file__).parents[3] / "docs/pictures/browser.png"
RECORDING = PICTURE.parents[2] / "recordings/ecc-storm.jsonl.gz"


@pytest.fixture(scope="module")
def fleet() -> Iterator[SwapFleet]:
    with swap_fleet() as made:
        made.nodes("n1", "n2")
        yield made


class Server:
    """`gridctl tui --serve`, as a process."""

    def __init__(self, fleet: SwapFleet, *options: str) -> None:
        words = [*COMMAND, "tui", "--serve", *options]
        self.process = subprocess.Popen(words, env=environment(fleet.root), stderr=subprocess.PIPE, text=True)
        assert self.process.stderr is not None
        line = self.process.stderr.readline()
        found = re.search(r"(http://127\.0\.0\.1:\d+)/\?token=(\S+)", line)
        assert found, line
        self.base, self.token = found[1], found[2]

    def consoles(self) -> list[int]:
        """The processes that it has started."""
        pid = self.process.pid
        return [int(child) for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]

    def close(self) -> None:
        self.process.kill()
        self.process.wait()
        assert self.process.stderr is not None
        self.process.stderr.close()


@pytest.fixture
def server(fleet: SwapFleet) -> Iterator[Server]:
    made = Server(fleet)
    yield made
    made.close()


def alive(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except FileNotFoundError:
        return False


@pytest.mark.quick
def test_every_request_needs_the_token(server: Server) -> None:
    async def ask() -> None:
        async with aiohttp.ClientSession() as nobody:
            for path in ("/", "/ws", "/static/js/textual.js", "/?token=", "/?token=x", "/download/1"):
                async with nobody.get(server.base + path, allow_redirects=False) as answer:
                    assert answer.status == 401, path
        jar = aiohttp.CookieJar(unsafe=True)  # accept cookies from an IP address
        async with aiohttp.ClientSession(cookie_jar=jar) as somebody:
            async with somebody.get(f"{server.base}/?token={server.token}", allow_redirects=False) as answer:
                assert (answer.status, answer.headers["Location"]) == (303, "/")
                cookie = answer.headers["Set-Cookie"]
                assert "HttpOnly" in cookie
                assert "SameSite=Strict" in cookie
            async with somebody.get(server.base + "/") as answer:
                assert answer.status == 200
                assert "default-src 'self'" in answer.headers["Content-Security-Policy"]
            for headers in ({"Origin": "http://evil.example"}, {"Host": "evil.example"}, {"Origin": "null"}):
                for path in ("/", "/ws"):
                    async with somebody.get(server.base + path, headers=headers) as answer:
                        assert answer.status == 403, headers
        assert server.consoles() == []

    asyncio.run(ask())


@pytest.mark.rotating
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGKILL])
def test_no_console_process_outlives_the_server(server: Server, number: int) -> None:
    async def connect_and_signal() -> list[int]:
        jar = aiohttp.CookieJar(unsafe=True)
        async with aiohttp.ClientSession(cookie_jar=jar) as somebody:
            async with somebody.get(f"{server.base}/?token={server.token}"):
                pass
            async with somebody.ws_connect(server.base + "/ws?width=80&height=24") as stream:
                seen = b""
                while b"2 nodes:" not in seen:
                    message = await stream.receive(timeout=PATIENCE_S)
                    assert message.type is aiohttp.WSMsgType.BINARY, message
                    seen += message.data
                started = server.consoles()
                server.process.send_signal(number)
                return started

    started = asyncio.run(connect_and_signal())
    assert len(started) == 1
    server.process.wait(timeout=PATIENCE_S)
    end_s = time.monotonic() + PATIENCE_S
    while any(alive(pid) for pid in started):
        assert time.monotonic() < end_s, "it is still there"
        time.sleep(0.05)


@pytest.mark.matrix
def test_a_port_in_use_is_reported(server: Server, fleet: SwapFleet) -> None:
    port = server.base.rpartition(":")[2]
    words = [*COMMAND, "tui", "--serve", "--port", port]
    done = subprocess.run(words, env=environment(fleet.root), capture_output=True, text=True, check=False)
    assert done.returncode == 2
    assert f"cannot listen on port {port}" in done.stderr


class Browser:
    """A Chromium that is told what to do through its DevTools protocol."""

    def __init__(self, stream: aiohttp.ClientWebSocketResponse) -> None:
        self._stream, self._count = stream, 0

    async def does(self, method: str, **parameters: Any) -> dict[str, Any]:
        self._count += 1
        await self._stream.send_json({"id": self._count, "method": method, "params": parameters})
        while True:
            answer = json.loads((await self._stream.receive(timeout=PATIENCE_S)).data)
            if answer.get("id") == self._count:
                assert "error" not in answer, answer
                result: dict[str, Any] = answer["result"]
                return result

    async def knows(self, expression: str) -> bool:
        """Return whether the JavaScript expression is true in the page."""
        answer = await self.does("Runtime.evaluate", expression=expression)
        return answer["result"].get("value") is True

    async def sees(self, expression: str) -> None:
        """Wait until the JavaScript expression is true in the page."""
        end_s = time.monotonic() + PATIENCE_S
        while not await self.knows(expression):
            assert time.monotonic() < end_s, expression
            await asyncio.sleep(0.05)

    async def picture(self) -> bytes:
        return b64decode((await self.does("Page.captureScreenshot", format="png"))["data"])

    async def types(self, key: str) -> None:
        await self.does("Input.dispatchKeyEvent", type="keyDown", text=key, key=key)
        await self.does("Input.dispatchKeyEvent", type="keyUp", key=key)


def test_a_browser_shows_it_and_its_keys_arrive(fleet: SwapFleet) -> None:
    chromium = need("chromium")
    server = Server(fleet, "--replay", str(RECORDING))
    profile = fleet.root / "chromium"
    words = [chromium, "--headless=new", "--no-sandbox", "--disable-gpu", "--no-first-run"]
    words += ["--disable-dev-shm-usage"]  # a container has little of it
    words += ["--disable-background-networking", "--disable-component-update", "--disable-sync"]
    words += [
        "--remote-debugging-port=0",
        f"--user-data-dir={profile}",
        "--window-size=1000,600",
        "about:blank",
    ]
    with (fleet.root / "chromium.log").open("wb") as log:
        chromium = subprocess.Popen(words, stdout=log, stderr=log, start_new_session=True)
    try:
        asyncio.run(_drive(server, profile / "DevToolsActivePort"))
    finally:
        server.close()
        os.killpg(chromium.pid, signal.SIGKILL)
        chromium.wait()


async def _drive(server: Server, port_file: Path) -> None:
    end_s = time.monotonic() + PATIENCE_S
    while not port_file.exists() or not port_file.read_text().strip():
        assert time.monotonic() < end_s, "no Chromium came up"
        await asyncio.sleep(0.05)
    port = port_file.read_text().split()[0]
    async with aiohttp.ClientSession() as session:
        async with session.get(f"http://127.0.0.1:{port}/json/list") as answer:
            page = next(each for each in await answer.json() if each["type"] == "page")
        async with session.ws_connect(page["webSocketDebuggerUrl"], max_msg_size=0) as stream:
            browser = Browser(stream)
            await browser.does("Page.navigate", url=server.base)
            await browser.sees("document.body.innerText.includes('tui --serve')")  # what to do instead
            await browser.does("Page.navigate", url=f"{server.base}/?token={server.token}")
            await browser.sees("document.body.classList.contains('-first-byte')")
            await browser.sees("document.fonts.check('16px Roboto Mono')")
            assert len(server.consoles()) == 1
            assert not await browser.knows(f"location.href.includes('{server.token}')"), "token in the URL"
            if os.environ.get("GRIDCTL_SNAPSHOTS") == "write":
                for key in (*":seek end", "\r", "2"):
                    await browser.types(key)
                    await asyncio.sleep(1.0)
                PICTURE.write_bytes(await browser.picture())
            await browser.types("q")
            await browser.sees("document.body.innerText.includes('The console has exited')")
