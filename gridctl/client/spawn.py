"""Connect to a home's controller, or start it as a detached process with its own log."""

import contextlib
import os
import sys
import threading
import time
from typing import TYPE_CHECKING

from gridagent.common.locks import open_lock
from gridctl.client import routes
from gridctl.client.api import Client, controller_pid, is_listening
from gridctl.client.transport import SOCKET
from gridctl.common.job_folder import JobFolder
from gridctl.errors import ConfigError, ControllerTimeout, GridctlError, JobEnded, NoResponse
from gridctl.home import Home

if TYPE_CHECKING:
    from gridctl.model.security.team import StopRequest

#: Time to import, read the journal and poll every node once, on a loaded machine.
START_S = 60.0
POLL_S = 0.05
TAIL_BYTES = 1500
LISTEN_OFF = "off"
#: Set in the environment of a controller that a command started.
BACKGROUND = "_GRIDCTL_BACKGROUND"


def ensure_running(home: Home) -> Client:
    """Return a client of the controller, starting one if none is running.

    Raises:
        NoResponse: the controller did not start.
        Hangs: a controller hangs; a second one could not get the lock.
        ConfigError: fleet.toml is invalid.
    """
    if home.context:
        return connect_running(home)
    if running := _running(home):
        return running
    if home.job:
        return _start_history_reader(home)
    check_not_stopped(home)
    from gridctl.config.files import load_fleet  # a 30 ms import that only this path needs

    load_fleet(home)  # report a config error here, not in a detached process
    home.make_state()
    before = home.log.stat().st_size if home.log.exists() else 0
    try:
        child = _spawn(home)
    except OSError as error:
        raise NoResponse(f"cannot start a controller in {home.state}: {error.strerror}") from error
    until_s = time.monotonic() + START_S
    while time.monotonic() < until_s:
        if running := _running(home):
            return running
        check_not_stopped(home)
        if child and os.waitpid(child, os.WNOHANG)[0]:
            child = 0
            if not _locked(home):  # otherwise another controller won the race and is starting
                break
        time.sleep(POLL_S)
    if _locked(home):
        raise NoResponse(
            f"the controller is still starting after {START_S:.0f} s: try again in a minute. After an upgrade"
            f" it reads its whole journal once. Its log is {home.log}"
        )
    failure = NoResponse(f"the controller did not come up; last lines of {home.log}:")
    failure.add_note(_tail(home, before))
    raise failure


def _start_history_reader(home: Home) -> Client:
    """Start a controller that only reads a job's folder, and that ends with this process."""
    import atexit
    import shutil

    from gridctl.client.daemon import Daemon

    private = home.socket.parent
    private.mkdir(mode=0o700)
    atexit.register(shutil.rmtree, private, ignore_errors=True)
    words = ["gridctl.control.in_folder", os.fspath(home.state), os.fspath(home.socket)]
    reader = Daemon(words, private / "controller.log")
    atexit.register(reader.stop, 0.0)
    until_s = time.monotonic() + START_S
    while not is_listening(home):
        if reader.poll() is not None or time.monotonic() > until_s:
            raise NoResponse(f"cannot read the history in {home.state}: {reader.last_words()}")
        time.sleep(POLL_S)
    return Client(home)


def _running(home: Home) -> Client | None:
    """Return a client of the running controller, or None. Raises `ControllerTimeout`."""
    try:
        return connect_running(home)
    except ControllerTimeout:
        raise
    except NoResponse:
        return None


def connect_running(home: Home) -> Client:
    """Return a client of the running controller. Raises `NoResponse` or `ControllerTimeout`."""
    if home.context:
        return _connect_remote(home)
    if not is_listening(home):
        if home.job:
            _check_not_ended(home.job)
            raise NoResponse(f"{home.job.name} has ended, and its controller with it")
        check_not_stopped(home)
        raise NoResponse(
            f"no controller listens on {home.socket}; `gridctl watch` starts one, as do most other commands"
        )
    client = Client(home)
    try:
        client.controllers.prefer(SOCKET, client.health().get("controllers", ()))
    except BaseException:
        client.close()
        raise
    return client


def _connect_remote(home: Home) -> Client:
    """Return a client that tries the leader first, if any controller knows one."""
    from gridctl.client import membership

    client = Client(home)
    client.renew = lambda: membership.renew_if_due(home, client)
    controllers, asked = client.controllers, set()
    while True:
        try:
            health = client.health()
        except NoResponse as error:
            if home.job:
                _check_not_ended(home.job)
                error.add_note(f"Its log is {home.state / 'controller.log'}.")
                raise
            raise (ConfigError(note) if (note := membership.expiry_note(home)) else error) from None
        url, standby = controllers.urls[0], health.get("role") == "standby"
        controllers.prefer((standby and health.get("leader")) or url, health.get("controllers", ()))
        if not standby or health.get("leader"):
            client.renew()
            return client
        if url in asked:
            return client
        asked.add(url)
        controllers.demote(url)  # it may be cut off, and then its state is old


def _check_not_ended(job: JobFolder) -> None:
    """Raise `JobEnded` if the job's launchers have recorded its end."""
    with contextlib.suppress(OSError):
        if ending := job.last_ending():
            raise JobEnded(f"job {job.name} {ending.verdict}") from None


class Connector:
    """Connects a console. It starts a controller at first and after a crash, but not one that was ended."""

    def __init__(self, home: Home) -> None:
        self._home, self._connected = home, False
        self._starting = threading.Lock()  # two threads must not both start a job's reader

    def __call__(self) -> Client:
        """Return a client. Raises as `ensure_running` does."""
        is_first_reader = self._home.job and not (self._home.context or self._connected)
        with self._starting if is_first_reader else contextlib.nullcontext():
            ended = self._connected and not self._home.context and not self._home.socket.exists()
            client = (connect_running if ended else ensure_running)(self._home)
            self._connected = True
        return client


def stop_running(home: Home, request: "StopRequest") -> str:
    """Stop the controller so that it stays stopped. Return its pid, or "" if none was running."""
    if home.context:
        return str(connect_running(home).request(routes.STOP, request)["pid"])
    pid, until_s = "", time.monotonic() + START_S
    while home.lock.exists() and _locked(home):
        if time.monotonic() > until_s:
            raise ControllerTimeout(f"the controller does not stop: `kill -9 {controller_pid(home)}` ends it")
        if not pid and (running := _running(home)):  # it may still be starting
            pid = str(running.health()["pid"])
            Client(home).request(routes.STOP, request)
        elif pid and controller_pid(home) not in (pid, "") and is_listening(home):
            raise GridctlError(f"controller {pid} stopped, but another has started: is it a system service?")
        time.sleep(POLL_S)
    if not home.stopped_file.exists():
        mark_stopped(home, request)
    return pid


def mark_stopped(home: Home, request: "StopRequest") -> None:
    """Keep commands and consoles from starting a controller."""
    with contextlib.suppress(OSError):  # on a full disk the empty file does it
        home.stopped_file.write_text(request.text, encoding="utf-8")


def check_not_stopped(home: Home) -> None:
    """Raise `NoResponse` after `gridctl controller stop`."""
    with contextlib.suppress(OSError):
        by = home.stopped_file.read_text("utf-8", "replace")[:200] or "somebody"
        raise NoResponse(f"the controller was stopped by {by}; `gridctl controller start` starts it")


def check_listen(listen: str) -> None:
    """Raise `ConfigError` for an invalid `--listen` option."""
    if listen != LISTEN_OFF:
        split_listen(listen)


def split_listen(listen: str) -> tuple[str, int]:
    """Return the host and port of a `--listen` option. Raises `ConfigError`."""
    host, _, port = listen.rpartition(":")
    if not host or not port.isdecimal() or int(port[:6]) > 65535:
        raise ConfigError(f"--listen {listen}: expected HOST:PORT, with a port up to 65535")
    return host.strip("[]"), int(port)


def _spawn(home: Home) -> int:
    """Start a controller in its own session, with output going to the log, and return its pid."""
    command = [sys.executable, "-m", "gridctl.control", os.fspath(home.config), os.fspath(home.state)]
    appending = os.O_WRONLY | os.O_CREAT | os.O_APPEND
    streams = [
        (os.POSIX_SPAWN_OPEN, 0, os.devnull, os.O_RDONLY, 0),
        (os.POSIX_SPAWN_OPEN, 1, os.fspath(home.log), appending, 0o600),
        (os.POSIX_SPAWN_DUP2, 1, 2),
    ]
    return os.posix_spawn(
        sys.executable, command, {**os.environ, BACKGROUND: "1"}, file_actions=streams, setsid=True
    )


def take_lock(home: Home, timeout_s: float = 0.0) -> int:
    """Take the lock that allows one controller per home, and return its descriptor.

    Raises `GridctlError` if another controller still holds it after `timeout_s`.
    """
    until_s = time.monotonic() + timeout_s
    while True:
        try:
            fd = open_lock(home.lock)
            break
        except BlockingIOError:
            if time.monotonic() < until_s:
                time.sleep(POLL_S)
                continue
            pid = controller_pid(home)
            stop = f". To stop process {pid}: `gridctl controller stop`" if pid.isdigit() else ""
            raise GridctlError(
                f"another controller is running in {home.state}; only one is allowed{stop}"
            ) from None
    with contextlib.suppress(OSError):  # the lock works without the pid, e.g. on a full disk
        os.ftruncate(fd, 0)
        os.pwrite(fd, f"{os.getpid()}\n".encode(), 0)
    return fd


def _locked(home: Home) -> bool:
    try:
        os.close(take_lock(home))
    except GridctlError:
        return True
    return False


def _tail(home: Home, after: int) -> str:
    try:
        text = home.log.read_bytes()[after:][-TAIL_BYTES:].decode(errors="replace")
    except OSError as error:
        return str(error)
    printable = "".join(c if c.isprintable() or c == "\n" else "?" for c in text).strip()
    return printable or "no output; is the disk full?"
