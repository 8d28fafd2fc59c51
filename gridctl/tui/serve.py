"""`gridctl tui --serve`: the same console in a browser, on this machine, for who has the token.

textual-serve runs a console of its own for each page that is open. In front of all it serves stands a guard:
the token, which is printed once as an address, becomes a cookie; without it there is nothing, not even a
script. A page of another site can neither read it nor open the stream (Host and Origin are looked at), and
from another machine one comes through `ssh -L`.
"""

import hmac
import secrets
import shlex
import signal
import socket
import sys
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path

from aiohttp import web
from textual_serve.server import Server

from gridctl.errors import UsageError

HOST = "127.0.0.1"
_PAGES = Path(__file__).parent / "browser"
_LEAVE_S = 2.0  # for open pages to be told; what then still runs is killed with us

_POLICY = "default-src 'self' 'unsafe-inline' data: blob:; connect-src 'self' ws:; frame-ancestors 'none'"

Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]


class Served(Server):
    """textual-serve's pages, behind a guard; it says nothing itself."""

    def __init__(self, command: str, port: int) -> None:
        super().__init__(command, host=HOST, port=port, title="gridctl", templates_path=_PAGES)
        self._token = secrets.token_urlsafe(32)
        self._cookie = f"gridctl-{port}"  # cookies know no ports

    @property
    def address(self) -> str:
        """What opens the console, and is to be kept secret."""
        return f"http://{HOST}:{self.port}/?token={self._token}"

    def run(self, listening: socket.socket, told: Callable[[str], None]) -> None:
        """Serves until a signal comes; `told` gets the address once it can be opened."""
        web.run_app(
            self._make_app(),
            sock=listening,
            print=lambda *_: told(self.address),
            access_log=None,
            shutdown_timeout=_LEAVE_S,
        )

    async def on_startup(self, app: web.Application) -> None:
        """Instead of a logo."""

    async def _make_app(self) -> web.Application:
        app = await super()._make_app()
        app.middlewares.append(self._guarded)
        return app

    @web.middleware
    async def _guarded(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        here = {f"{HOST}:{self.port}", f"localhost:{self.port}"}
        origin = request.headers.get("Origin")
        if request.host not in here or (origin is not None and origin.removeprefix("http://") not in here):
            raise web.HTTPForbidden(text="This console is for pages of its own address only.\n")
        if self._is_token(request.query.get("token", "")):
            moved = web.Response(status=303, headers={"Location": "/"})
            moved.set_cookie(self._cookie, self._token, httponly=True, samesite="Strict", path="/")
            return moved
        if not self._is_token(request.cookies.get(self._cookie, "")):
            raise web.HTTPUnauthorized(text="Open the address that `gridctl tui --serve` printed.\n")
        response = await handler(request)
        if not response.prepared:
            response.headers["Content-Security-Policy"] = _POLICY
        return response

    def _is_token(self, text: str) -> bool:
        return hmac.compare_digest(text.encode(errors="replace"), self._token.encode())


def serve(port: int, arguments: Sequence[str], told: Callable[[str], None]) -> None:
    """Serves `gridctl tui ARGUMENTS` until a signal comes. Raises `UsageError` for a port that is taken."""
    with socket.socket() as listening:
        listening.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            listening.bind((HOST, port))
        except OSError as error:
            why = f"port {port} cannot be served on: {error.strerror}; --port names another"
            raise UsageError(why) from None
        # exec: the console itself is our child, and no shell between.
        command = f"exec {shlex.join([sys.executable, '-m', 'gridctl', 'tui', *arguments])}"
        signal.signal(signal.SIGHUP, lambda *_: signal.raise_signal(signal.SIGTERM))
        Served(command, int(listening.getsockname()[1])).run(listening, told)
