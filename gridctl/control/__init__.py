"""The controller daemon and how to connect to it. It is a separate process that outlives the terminal."""

from typing import TYPE_CHECKING

from gridctl.home import Home

if TYPE_CHECKING:
    from gridctl.client.api import Client


def main(home: Home, *, read_only: bool = False, listen: str = "") -> None:
    """Run the controller of `home` until SIGTERM, SIGINT or POST /v1/stop.

    With `listen` ("HOST:PORT"), also serve node joins and renewals; HOST is the address that nodes call.
    Raises `ConfigError`, or `GridctlError` if another controller is running.
    """
    from gridctl.control.process import serve

    serve(home, read_only=read_only, listen=listen)


def ensure(home: Home) -> "Client":
    """Return a client of the home's controller, starting a detached one if none is running.

    Raises `NoResponse`, with the end of its log, if it does not start.
    """
    from gridctl.client.spawn import ensure_running

    return ensure_running(home)


def connect(home: Home) -> "Client":
    """Return a client of the home's running controller. Raises `NoResponse` if there is none."""
    from gridctl.client.spawn import connect_running

    return connect_running(home)
