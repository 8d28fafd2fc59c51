"""Deliver a message to a receiver by HTTPS or mail. The caller records what was sent."""

import asyncio
import contextlib
import hmac
import os
import re
import smtplib
import socket
import ssl
import threading
import time
from collections.abc import Callable
from email.message import EmailMessage
from email.utils import formatdate
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import quote, unquote, urlsplit

import msgspec

from gridctl.errors import GridctlError
from gridctl.notify import messages
from gridctl.notify.config import Receiver, allowed_schemes
from gridctl.notify.messages import Message

if TYPE_CHECKING:
    import httpx

TIMEOUT_S = 10.0  #: per response
WHOLE_S = 30.0  #: for the whole delivery, so that a receiver that trickles bytes also times out
#: How much of an error response is read; the body of a success is not read.
_ERROR_BYTES_MAX = 200
#: The cap on a receiver's Retry-After.
_RETRY_AFTER_MAX_S = 3600.0
#: An acknowledged alert is silenced in Alertmanager for this long, or until its incident is reopened.
ACKED_S = 7 * 86400.0
_LISTING_BYTES_MAX = 4 << 20
_SECRET_BYTES_MAX = 64 * 1024
HIDDEN = "[hidden]"
_TOKEN_CHARS_MIN = 8
_TOKEN = re.compile(rf"[^/?&=#\s]{{{_TOKEN_CHARS_MIN},}}")
#: A URL's login, and all that follows its host. Matches any text.
_PRIVATE = re.compile(r"(?:\w+://)?(?:([^/]*)@)?[^/?#]*(.*)", re.DOTALL)


class DeliveryError(GridctlError):
    """A notification was not delivered. `retry_after_s`: the receiver's Retry-After, or 0 if it gave none."""

    def __init__(self, text: str, retry_after_s: float = 0.0) -> None:
        super().__init__(text)
        self.retry_after_s = retry_after_s


def resolve(text: str) -> str:
    """Resolve "env:NAME" and "file:PATH"; return any other text unchanged. Raises `DeliveryError`."""
    kind, _, rest = text.partition(":")
    if kind == "env":
        if not (value := os.environ.get(rest, "").strip()):
            raise DeliveryError(f"the environment variable {rest} of the controller is empty or not set")
        return value
    if kind == "file":
        try:
            with Path(rest).open("rb") as file:
                return file.read(_SECRET_BYTES_MAX).decode().strip()
        except (OSError, UnicodeDecodeError) as error:
            raise DeliveryError(f"cannot read {rest}: {error}") from None
    return text


async def send(receiver: Receiver, message: Message, may_send: Callable[[], bool] = lambda: True) -> None:
    """Send a message. Raises `DeliveryError`; a retry is allowed, though the message may have arrived.

    `may_send` is asked at the last moment, once connected: connecting can take longer than a fail-over.
    """
    url, secret = resolve(receiver.url), resolve(receiver.secret)
    try:
        await _deliver(receiver, message, url, secret, may_send)
    except DeliveryError as error:
        raise DeliveryError(without_secrets(str(error), url, secret), error.retry_after_s) from None


def without_secrets(text: str, url: str, secret: str) -> str:
    """Hide the secret, and the URL's login, path and query, in a receiver's answer.

    Servers quote what they reject ("Cannot POST /hooks/TOKEN"), and every viewer can read the journal.
    """
    login, rest = _PRIVATE.match(url).groups("")  # type: ignore[union-attr]
    words = [secret, login.partition(":")[2] or login, *_TOKEN.findall(f"{rest} {unquote(rest)}")]
    for word in sorted(filter(None, words), key=len, reverse=True):
        if len(word) < _TOKEN_CHARS_MIN:  # may well be part of an ordinary word
            text = re.sub(rf"(?<!\w){re.escape(word)}(?!\w)", HIDDEN, text)
            continue
        text = text.replace(word, HIDDEN)
        for length in range(min(len(word), len(text)), 3, -1):  # an answer is cut off, perhaps within it
            if text.endswith(word[:length]):
                text = text[:-length] + HIDDEN
                break
    return text


async def _deliver(
    receiver: Receiver, message: Message, url: str, secret: str, may_send: Callable[[], bool]
) -> None:
    loop = asyncio.get_running_loop()

    async def check() -> None:
        if not may_send():
            raise DeliveryError("this controller is not the leader any more")

    def check_from_thread() -> None:
        asyncio.run_coroutine_threadsafe(check(), loop).result(WHOLE_S)

    async def trace(event: str, _: object) -> None:
        if event.endswith("send_request_headers.started"):
            await check()

    async def add_trace(request: "httpx.Request") -> None:
        request.extensions["trace"] = trace

    if not url.startswith(schemes := allowed_schemes(receiver.kind)):
        raise DeliveryError(f"its url must begin with {' or '.join(schemes)}")
    origin = _url_origin(url)
    try:
        context = _context(receiver, url)
        if receiver.kind == "mail":
            await asyncio.to_thread(_mail, receiver, message, url, secret, context, check_from_thread)
            return
        import httpx

        async with (
            asyncio.timeout(WHOLE_S),
            httpx.AsyncClient(
                timeout=TIMEOUT_S, verify=context, event_hooks={"request": [add_trace]}
            ) as http,
        ):
            await _post(http, receiver, message, url, secret)
    except DeliveryError:
        raise
    except TimeoutError:
        raise DeliveryError(f"{origin} timed out after {WHOLE_S:.0f} s") from None
    except Exception as error:  # the libraries raise undocumented errors for a bad URL, secret or response
        # The URL may contain a secret, so report only its scheme, host and port.
        raise DeliveryError(f"{origin}: {type(error).__name__}: {error}".replace(url, origin)) from None


async def _post(
    http: "httpx.AsyncClient", receiver: Receiver, message: Message, url: str, secret: str
) -> None:
    if receiver.kind == "alertmanager":
        await _alertmanager(http, f"{url.rstrip('/')}/api/v2", message, secret)
    elif receiver.kind == "pagerduty":
        for event in messages.pagerduty_events(message, secret):
            await _request(http, url, event)
    elif receiver.kind == "slack":
        await _request(http, url, messages.slack(message), secret)
    else:
        await _request(http, url, messages.webhook(message), signing=secret)


async def _alertmanager(http: "httpx.AsyncClient", root: str, message: Message, secret: str) -> None:
    """Post the alerts, then end these incidents' outdated alerts and silences."""
    now_unix_s = time.time()
    alerts = messages.alerts(message, now_unix_s)
    await _request(http, f"{root}/alerts", alerts, secret)
    if message.notice.event == "acked":
        for body in messages.alert_silence(message, now_unix_s, now_unix_s + ACKED_S):
            await _request(http, f"{root}/silences", body, secret)
    matcher = f'incident=~"{"|".join(subject.id for subject in message.subjects)}"'
    if resolved := messages.superseded_alerts(
        alerts, await _list_entries(http, f"{root}/alerts", matcher, secret), now_unix_s
    ):
        await _request(http, f"{root}/alerts", resolved, secret)
    silences = await _list_entries(http, f"{root}/silences", 'alertname="gridctl_incident"', secret)
    for name in messages.stale_silences(message, silences):
        await _request(http, f"{root}/silence/{quote(name, safe='')}", None, secret, method="DELETE")


async def _list_entries(
    http: "httpx.AsyncClient", url: str, filter_text: str, bearer: str
) -> list[messages.AlertmanagerEntry]:
    """Return Alertmanager's alerts or silences; [] if unreadable, as some allow writes but not reads."""
    async with http.stream("GET", url, params={"filter": filter_text}, headers=_headers(bearer)) as response:
        body = await _read_prefix(response, _LISTING_BYTES_MAX)
    try:
        return msgspec.json.decode(body, type=list[messages.AlertmanagerEntry])
    except msgspec.MsgspecError:
        return []


def _headers(bearer: str) -> dict[str, str]:
    headers = {"Content-Type": "application/json", "User-Agent": "gridctl", "Accept-Encoding": "identity"}
    if not (bearer.isascii() and bearer.isprintable()):
        raise DeliveryError("its secret contains characters that are invalid in an HTTP header")
    return headers | {"Authorization": f"Bearer {bearer}"} if bearer else headers


async def _read_prefix(answer: "httpx.Response", bytes_max: int) -> bytes:
    body = bytearray()
    async for part in answer.aiter_raw():
        body += part
        if len(body) >= bytes_max:
            break
    return bytes(body[:bytes_max])


async def _request(
    http: "httpx.AsyncClient",
    url: str,
    body: Any,
    bearer: str = "",
    *,
    signing: str = "",
    method: str = "POST",
) -> None:
    content, headers = b"" if body is None else msgspec.json.encode(body), _headers(bearer)
    if signing:
        headers["X-Gridctl-Signature"] = f"sha256={hmac.digest(signing.encode(), content, 'sha256').hex()}"
    async with http.stream(method, url, content=content, headers=headers) as response:
        if response.is_success:
            return
        text = messages.one_line((await _read_prefix(response, _ERROR_BYTES_MAX)).decode(errors="replace"))
        wait = response.headers.get("Retry-After", "")
        retry_after_s = float(wait) if wait.isascii() and wait.isdecimal() and len(wait) < 7 else 0.0
        raise DeliveryError(
            f"{_url_origin(url)} returned {response.status_code}: {text}",
            min(retry_after_s, _RETRY_AFTER_MAX_S),
        )


class _Smtp(smtplib.SMTP):
    """An SMTP connection that is shut down after `WHOLE_S`, whatever the server does."""

    _end: threading.Timer | None = None

    def connect(self, *args: Any, **kwargs: Any) -> tuple[int, bytes]:
        self._end = threading.Timer(WHOLE_S, self._shut_down)
        self._end.daemon = True
        self._end.start()
        return super().connect(*args, **kwargs)

    def close(self) -> None:
        if self._end:
            self._end.cancel()
        super().close()

    def _shut_down(self) -> None:
        if self.sock:
            with contextlib.suppress(OSError):
                self.sock.shutdown(socket.SHUT_RDWR)


class _SmtpTls(_Smtp, smtplib.SMTP_SSL):
    """The same with TLS from the start."""


def _mail(
    receiver: Receiver,
    message: Message,
    url: str,
    password: str,
    context: ssl.SSLContext,
    check: Callable[[], None],
) -> None:
    """Send by SMTP, with STARTTLS if the server offers it. Never send a password without TLS."""
    where = urlsplit(url)
    tls = where.scheme == "smtps"
    host, port = where.hostname or "", where.port or (465 if tls else 25)
    if tls:
        server: smtplib.SMTP = _SmtpTls(host, port, timeout=TIMEOUT_S, context=context)
    else:
        server = _Smtp(host, port, timeout=TIMEOUT_S)
    with server:
        server.ehlo()
        if not tls and server.has_extn("starttls"):
            server.starttls(context=context)
            server.ehlo()
            tls = True
        if receiver.user:
            if not tls:
                raise DeliveryError(f"{_url_origin(url)} does not offer TLS; refusing to send the password")
            server.login(receiver.user, password)
        check()
        server.send_message(build_mail(receiver, message))


def build_mail(receiver: Receiver, message: Message) -> EmailMessage:
    """Build the plain-text mail for a message."""
    message_id, thread_id = messages.mail_ids(message.notice)
    mail = EmailMessage()
    mail["From"] = receiver.sender
    mail["To"] = ", ".join(receiver.to)
    mail["Subject"] = message.subject
    mail["Date"] = formatdate(localtime=True)
    mail["Message-ID"] = message_id
    mail["References"] = thread_id
    mail["Auto-Submitted"] = "auto-generated"
    mail.set_content(message.text + "\n")
    return mail


def _context(receiver: Receiver, url: str) -> ssl.SSLContext:
    if url.startswith("http://") and not receiver.ca:  # reading the system's roots stalls the event loop
        return ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # trusts nobody
    try:
        return ssl.create_default_context(cafile=receiver.ca or None)
    except OSError as error:
        raise DeliveryError(f"cannot use its ca {receiver.ca}: {error.strerror or error}") from None


def _url_origin(url: str) -> str:
    """Return a URL's scheme, host and port; its path, query and other parts may be secret."""
    try:
        where = urlsplit(url)
        return f"{where.scheme}://{where.hostname or '?'}" + (f":{where.port}" if where.port else "")
    except ValueError:  # its message would quote the URL
        raise DeliveryError("its url is invalid") from None
