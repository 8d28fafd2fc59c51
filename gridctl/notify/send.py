"""The way to a receiver: HTTPS or mail. What was sent is the caller's to keep."""

import asyncio
import contextlib
import hmac
import os
import smtplib
import socket
import ssl
import threading
import time
from email.message import EmailMessage
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import quote, urlsplit

import msgspec

from gridctl.errors import GridctlError
from gridctl.notify import messages
from gridctl.notify.config import Receiver, schemes_of
from gridctl.notify.messages import Message

if TYPE_CHECKING:
    import httpx

TIMEOUT_S = 10.0  #: for each answer
WHOLE_S = 30.0  #: for all of it: one that answers a byte a second is not waited for either
#: What a receiver says of its refusal is read so far; what it says of a success is not.
_SAID_BYTES_MAX = 200
#: A receiver that asks for more time than this is asked before.
_AGAIN_MAX_S = 3600.0
#: An acknowledged alert is silenced for so long in Alertmanager, or until its incident is opened again.
ACKED_S = 7 * 86400.0
_HELD_BYTES_MAX = 4 << 20
_SECRET_BYTES_MAX = 64 * 1024


class NotTold(GridctlError):
    """A receiver did not take a notice. `again_s`: when it wants to be asked again; 0: it does not say."""

    def __init__(self, text: str, again_s: float = 0.0) -> None:
        super().__init__(text)
        self.again_s = again_s


def resolve(text: str) -> str:
    """What "env:NAME" and "file:PATH" stand for; any other text is meant as it is. Raises `NotTold`."""
    kind, _, rest = text.partition(":")
    if kind == "env":
        if not (value := os.environ.get(rest, "").strip()):
            raise NotTold(f"the environment variable {rest} of the controller is empty or not set")
        return value
    if kind == "file":
        try:
            with Path(rest).open("rb") as file:
                return file.read(_SECRET_BYTES_MAX).decode().strip()
        except (OSError, UnicodeDecodeError) as error:
            raise NotTold(f"{rest} cannot be read: {error}") from None
    return text


async def send(receiver: Receiver, message: Message) -> None:
    """Tells a receiver. Raises `NotTold`; then it may be tried again, and may have got it all the same."""
    url, secret = resolve(receiver.url), resolve(receiver.secret)
    if not url.startswith(schemes := schemes_of(receiver.kind)):
        raise NotTold(f"its url must begin with {' or '.join(schemes)}")
    place = _place(url)
    try:
        context = _context(receiver)
        if receiver.kind == "mail":
            await asyncio.to_thread(_mail, receiver, message, url, secret, context)
            return
        import httpx

        async with (
            asyncio.timeout(WHOLE_S),
            httpx.AsyncClient(timeout=TIMEOUT_S, verify=context) as http,
        ):
            await _post(http, receiver, message, url, secret)
    except NotTold:
        raise
    except TimeoutError:
        raise NotTold(f"{place} does not come to an end within {WHOLE_S:.0f} s") from None
    except Exception as error:  # of libraries that do not say which: for an address, a secret, an answer
        # An address may hold a secret: only where it leads is said.
        raise NotTold(f"{place}: {type(error).__name__}: {error}".replace(url, place)) from None


async def _post(
    http: "httpx.AsyncClient", receiver: Receiver, message: Message, url: str, secret: str
) -> None:
    if receiver.kind == "alertmanager":
        await _alertmanager(http, f"{url.rstrip('/')}/api/v2", message, secret)
    elif receiver.kind == "pagerduty":
        await _ask(http, url, messages.pagerduty(message, secret))
    elif receiver.kind == "slack":
        await _ask(http, url, messages.slack(message), secret)
    else:
        await _ask(http, url, messages.webhook(message), signing=secret)


async def _alertmanager(http: "httpx.AsyncClient", root: str, message: Message, secret: str) -> None:
    """Tells the alerts; then ends what it holds of these incidents from before and is true no more."""
    now_unix_s = time.time()
    told = messages.alerts(message, now_unix_s)
    await _ask(http, f"{root}/alerts", told, secret)
    if message.notice.event == "acked":
        for body in messages.alert_silence(message, now_unix_s, now_unix_s + ACKED_S):
            await _ask(http, f"{root}/silences", body, secret)
    its = f'incident=~"{"|".join(one.id for one in message.subjects)}"'
    if over := messages.alerts_over(told, await _held(http, f"{root}/alerts", its, secret), now_unix_s):
        await _ask(http, f"{root}/alerts", over, secret)
    silences = await _held(http, f"{root}/silences", 'alertname="gridctl_incident"', secret)
    for name in messages.silences_over(message, silences):
        await _ask(http, f"{root}/silence/{quote(name, safe='')}", None, secret, method="DELETE")


async def _held(http: "httpx.AsyncClient", url: str, which: str, bearer: str) -> list[messages.Held]:
    """What an Alertmanager has; nothing where it does not say: some let others write and not read."""
    async with http.stream("GET", url, params={"filter": which}, headers=_headers(bearer)) as answer:
        said = await _begin_of(answer, _HELD_BYTES_MAX)
    try:
        return msgspec.json.decode(said, type=list[messages.Held])
    except msgspec.MsgspecError:
        return []


def _headers(bearer: str) -> dict[str, str]:
    headers = {"Content-Type": "application/json", "User-Agent": "gridctl", "Accept-Encoding": "identity"}
    if not (bearer.isascii() and bearer.isprintable()):
        raise NotTold("its secret has characters that no header can carry")
    return headers | {"Authorization": f"Bearer {bearer}"} if bearer else headers


async def _begin_of(answer: "httpx.Response", bytes_max: int) -> bytes:
    said = bytearray()
    async for part in answer.aiter_raw():
        said += part
        if len(said) >= bytes_max:
            break
    return bytes(said[:bytes_max])


async def _ask(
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
    async with http.stream(method, url, content=content, headers=headers) as answer:
        if answer.is_success:
            return
        text = messages.one_line((await _begin_of(answer, _SAID_BYTES_MAX)).decode(errors="replace"))
        wait = answer.headers.get("Retry-After", "")
        again_s = float(wait) if wait.isascii() and wait.isdecimal() and len(wait) < 7 else 0.0
        raise NotTold(f"{_place(url)} answers {answer.status_code}: {text}", min(again_s, _AGAIN_MAX_S))


class _Smtp(smtplib.SMTP):
    """A connection that ends after `WHOLE_S`, whatever the server does meanwhile."""

    _end: threading.Timer | None = None

    def connect(self, *args: Any, **kwargs: Any) -> tuple[int, bytes]:
        self._end = threading.Timer(WHOLE_S, self._cut)
        self._end.daemon = True
        self._end.start()
        return super().connect(*args, **kwargs)

    def close(self) -> None:
        if self._end:
            self._end.cancel()
        super().close()

    def _cut(self) -> None:
        if self.sock:
            with contextlib.suppress(OSError):
                self.sock.shutdown(socket.SHUT_RDWR)


class _SmtpTls(_Smtp, smtplib.SMTP_SSL):
    """The same with TLS from the start."""


def _mail(receiver: Receiver, message: Message, url: str, password: str, context: ssl.SSLContext) -> None:
    """By SMTP; with STARTTLS wherever the server offers it, and never a password without TLS."""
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
                raise NotTold(f"{_place(url)} offers no TLS, and a password is not sent without it")
            server.login(receiver.user, password)
        server.send_message(letter(receiver, message))


def letter(receiver: Receiver, message: Message) -> EmailMessage:
    """A notice as a mail: plain text."""
    own, first = messages.mail_ids(message.notice)
    mail = EmailMessage()
    mail["From"] = receiver.sender
    mail["To"] = ", ".join(receiver.to)
    mail["Subject"] = message.subject
    mail["Message-ID"] = own
    mail["References"] = first
    mail["Auto-Submitted"] = "auto-generated"
    mail.set_content(message.text + "\n")
    return mail


def _context(receiver: Receiver) -> ssl.SSLContext:
    try:
        return ssl.create_default_context(cafile=receiver.ca or None)
    except OSError as error:
        raise NotTold(f"its ca {receiver.ca} cannot be used: {error.strerror or error}") from None


def _place(url: str) -> str:
    """Where an address leads, without its path, its query and whatever else may be secret."""
    try:
        where = urlsplit(url)
        return f"{where.scheme}://{where.hostname or '?'}" + (f":{where.port}" if where.port else "")
    except ValueError:  # says what stands in it
        raise NotTold("its url is none") from None
