"""Shell completion of live names, from the controller or, if it is too slow, from a cache."""

import contextlib
import json
import os
import socket
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from gridagent.common.host.fsync import write_file
from gridctl.client import launched
from gridctl.common import contexts
from gridctl.home import Home

#: Timeout for the controller's reply; the shell blocks meanwhile.
TIMEOUT_S = 0.3
#: Under a context: TCP, TLS and the request are three round trips, perhaps across an ocean.
REMOTE_TIMEOUT_S = 1.5
#: A cache younger than this is reused, so pressing Tab three times sends one query.
FRESH_S = 3.0
#: A cache older than this is ignored.
STALE_S = 3600.0

_BYTES_MAX = 4 << 20


def _completer(view: str, field: str) -> Callable[..., list[str]]:
    def complete(incomplete: str, ctx: Any = None) -> list[str]:
        with contextlib.suppress(Exception):  # never print errors at the shell prompt
            return [name for name in _cached_names(_home(ctx), view, field) if name.startswith(incomplete)]
        return []

    return complete


nodes = _completer("nodes", "name")
jobs = _completer("jobs", "name")
plans = _completer("plans", "id")
runs = _completer("runs", "id")
incidents = _completer("incidents", "id")
tenants = _completer("tenants", "name")
rehearsals = _completer("rehearsals", "id")


def nodes_or_incidents(incomplete: str, ctx: Any = None) -> list[str]:
    """Complete the targets of `gridctl collect`: nodes and incidents."""
    return [*nodes(incomplete, ctx), *incidents(incomplete, ctx)]


def _home(ctx: Any) -> Home:
    """Return the home that the command would use. Typer passes the line typed so far by the name `ctx`."""
    typed = ""
    if ctx is not None:
        root = ctx.find_root()
        typed = next(root.params.get(one.name) for one in root.command.params if "--context" in one.opts)
    name = typed or os.environ.get(contexts.VARIABLE, "")
    job = launched.choose(launched.jobs_here(), name, ())
    return launched.home_of(job, wait_s=0.0) if job else Home.find().in_context(name)


def _cached_names(home: Home, view: str, field: str) -> list[str]:
    cache = home.state / f"completion-{view}.json"
    age_s = _age_s(cache)
    if age_s > FRESH_S:
        try:
            items = json.loads(_ask(home, f"/v1/view/{view}"))
        except (OSError, ValueError):
            if age_s > STALE_S:
                return []
        else:
            names = [name for item in items if _is_shell_safe(name := str(item[field]))]
            write_file(cache, json.dumps(names).encode(), None, durable=False)
    found: list[str] = json.loads(cache.read_text(encoding="utf-8"))
    return found


def _is_shell_safe(name: str) -> bool:
    """Return whether `name` is safe in a shell: no whitespace, control or special characters."""
    return bool(name) and name.isprintable() and not set(name) & set(" \t'\"`$\\;&|<>()*?[]{}!~#")


def _age_s(path: Path) -> float:
    try:
        return max(0.0, time.time() - path.stat().st_mtime)
    except OSError:
        return float("inf")


def _ask(home: Home, target: str) -> bytes:
    """GET `target` from the home's controller. Raises `OSError` or `ValueError` without a timely answer."""
    if home.context is None:
        return _get(home.socket, target, time.monotonic() + TIMEOUT_S)
    from gridctl.client.api import Client

    home.make_state()
    answers: list[bytes] = []

    def fetch() -> None:
        with contextlib.suppress(Exception), Client(home).send("GET", target, None, REMOTE_TIMEOUT_S) as got:
            answers.append(got.read())

    thread = threading.Thread(target=fetch, daemon=True)  # no socket timeout covers name resolution
    thread.start()
    thread.join(REMOTE_TIMEOUT_S)
    if not answers:
        raise TimeoutError
    return answers[0]


def _get(path: Path, target: str, deadline_s: float) -> bytes:
    """GET `target` over the controller's socket, giving up at `deadline_s` (monotonic clock)."""
    with socket.socket(socket.AF_UNIX) as connection:

        def apply_deadline() -> None:
            left_s = deadline_s - time.monotonic()
            if left_s <= 0:
                raise TimeoutError
            connection.settimeout(left_s)

        apply_deadline()
        connection.connect(os.fspath(path))
        connection.sendall(f"GET {target} HTTP/1.0\r\nHost: gridctl\r\n\r\n".encode())
        answer = bytearray()
        while len(answer) < _BYTES_MAX:
            apply_deadline()
            piece = connection.recv(1 << 16)
            if not piece:
                break
            answer += piece
    head, _, body = bytes(answer).partition(b"\r\n\r\n")
    if b" 200 " not in head.partition(b"\r\n")[0] + b" ":
        raise ValueError("unexpected response from the controller")
    return body
