"""Send one blocking HTTPS request to a part of the fleet. Not for a training process."""

import contextlib
import ssl
from collections.abc import Callable
from typing import Any, NamedTuple


class Response(NamedTuple):
    """A response's status code and body."""

    status: int
    body: bytes


def request(
    method: str,
    url: str,
    context: ssl.SSLContext,
    *,
    timeout_s: float,
    connect_s: float | None = None,
    bytes_max: int | None = None,
    compose: Callable[[ssl.SSLSocket], bytes] | None = None,
) -> Response:
    """Send a request on a new connection. It follows no proxy variable or redirect, and unpacks nothing.

    Args:
        method: The HTTP method.
        url: With the path.
        context: Verifies the server, and may hold the client's certificate.
        timeout_s: For each read and write.
        connect_s: For the connection and its handshake; by default `timeout_s`.
        bytes_max: The response's body is cut off here.
        compose: Gets the socket after the handshake, and returns the JSON body of a POST. To refuse the
            server it raises, and then nothing is sent.

    Raises:
        OSError: There is no whole response. An `ssl.SSLError` keeps its class.
    """
    import httpx

    composed: list[bytes] = []  # read only as it is sent, so no body can leave before the server is checked

    def on_event(event: str, info: dict[str, Any]) -> None:
        if compose and event == "connection.start_tls.complete":
            stream = info["return_value"]
            opened.callback(stream.close)  # httpx does not close it if `compose` raises
            composed.append(compose(stream.get_extra_info("socket")))

    timeout = httpx.Timeout(timeout_s, connect=connect_s or timeout_s)
    body = bytearray()
    try:
        with contextlib.ExitStack() as opened:
            transport = opened.enter_context(httpx.HTTPTransport(verify=context))
            outgoing = httpx.Request(
                method,
                url,
                headers={"Content-Type": "application/json"},
                content=iter(composed) if compose and method == "POST" else None,
                extensions={"timeout": timeout.as_dict(), "trace": on_event},
            )
            response = transport.handle_request(outgoing)
            opened.callback(response.close)
            for chunk in response.iter_raw():
                body += chunk
                if bytes_max is not None and len(body) >= bytes_max:
                    break
    except (httpx.TransportError, httpx.InvalidURL) as error:
        raise _as_os_error(error) from None
    if compose and not composed:
        raise ConnectionError(f"the server at {url} could not be checked")
    return Response(response.status_code, bytes(body[:bytes_max]))


def _as_os_error(error: Exception) -> OSError:
    """Return the socket's own error, which httpx has wrapped twice; a `ConnectionError` if there is none."""
    original = error.__cause__.args[0] if error.__cause__ and error.__cause__.args else None
    return original if isinstance(original, OSError) else ConnectionError(str(error))
