"""The controller's endpoint where nodes and people join and renew. Needs only the issuer's key.

GET  /v1/ca     -> {ca, crl}             unauthenticated; the caller checks the fingerprint
POST /v1/join   {secret, csr} -> {chain, ca, crl}   needs an unused token
                with `kind` (see `applicants`), the answer also has the node's name and address
POST /v1/renew  {csr} -> {chain, ca, crl}           needs a node's or an invited person's certificate
"""

import asyncio
import ipaddress
import os
import tempfile
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

import msgspec
from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

from gridagent.common import identity
from gridagent.common.http_log import server_log
from gridagent.common.identity import IdentityError, write_file
from gridagent.common.nesting import shallow
from gridagent.wire import Refusal
from gridctl.errors import GridctlError
from gridctl.trust import certificates, people, refusals, tokens
from gridctl.trust.applicants import Admitted, Applicant, Review
from gridctl.trust.authority import Authority
from gridctl.trust.errors import TrustError

if TYPE_CHECKING:
    import ssl

    from aiohttp import web

#: Called for the journal with each granted join or renewal, and with refusals (`refusals`), as plain data.
Audit = Callable[[dict[str, Any]], object]

PATHS = ("/v1/ca", "/v1/join", "/v1/renew")
JOIN_URL_FILE = "join.url"
BODY_BYTES_MAX = 64 << 10
_REFRESH_S = 2.0
#: A whole fleet may join at once.
_BACKLOG = 4096


log = server_log("gridctl.trust.join")


class _Request(msgspec.Struct):
    csr: str
    secret: str = ""
    role: str = ""  #: of an invited person
    kind: Literal["", "list", "pod"] = ""  #: this and the rest: as in `Applicant`
    names: list[str] = []
    address: str = ""
    port: int = 0
    source: str = ""


class _Refused(Exception):
    def __init__(self, status: int, code: str, text: str) -> None:
        super().__init__(text)
        self.status, self.code = status, code


async def serve_join(
    authority: Authority,
    host: str,
    port: int,
    audit: Audit = lambda _: None,
    app: "web.Application | None" = None,
    review: Review | None = None,
) -> tuple[str, Callable[[], Awaitable[None]]]:
    """Start serving and return (url, stop); serves until `stop()` is awaited. Port 0 picks a free port.

    `host` is the address that nodes connect to, and goes into the certificate. Raises `TrustError` if it is
    a wildcard, `OSError` if it cannot be bound. While serving, `trust/join.url` holds the address for
    `Authority.enroll`. The routes are added to `app`, which must check its callers' certificates itself.
    $GRIDCTL_BIND is bound in place of `host`, which may then be a load balancer's name.
    Without `review`, only tokens for one node or person are accepted.
    """
    from aiohttp import web

    with suppress(ValueError):
        if ipaddress.ip_address(host).is_unspecified:
            raise TrustError(f"{host} is a wildcard: use the address at which nodes reach this machine")
    listener = _Listener(authority, host)
    app = web.Application() if app is None else app
    endpoint = _Endpoint(authority, audit, review)
    app.router.add_get("/v1/ca", endpoint.ca)
    app.router.add_post("/v1/join", endpoint.join)
    app.router.add_post("/v1/renew", endpoint.renew)
    runner = web.AppRunner(app, access_log=None, auto_decompress=False, shutdown_timeout=1.0, logger=log)
    await runner.setup()
    bind = os.environ.get("GRIDCTL_BIND") or host
    try:
        await web.TCPSite(runner, bind, port, ssl_context=listener.context, backlog=_BACKLOG).start()
    except BaseException:
        await runner.cleanup()
        raise
    bound = runner.addresses[0][1]
    url = f"https://[{host}]:{bound}" if ":" in host else f"https://{host}:{bound}"
    url_file = authority.trust_dir / JOIN_URL_FILE
    write_file(url_file, url.encode(), 0o644)
    refresher = asyncio.create_task(listener.keep_fresh())
    summariser = asyncio.create_task(endpoint.keep_summarising())

    async def stop() -> None:
        for task in (refresher, summariser):
            task.cancel()
            with suppress(asyncio.CancelledError):
                await task
        await runner.cleanup()
        endpoint.summarise()
        with suppress(OSError):
            if url_file.read_text() == url:
                url_file.unlink()

    return url, stop


class _Listener:
    """The endpoint's TLS context. Its certificate is replaced before it or its issuer expires."""

    def __init__(self, authority: Authority, host: str) -> None:
        import ssl

        self._authority = authority
        self._host = host
        self._issuer = b""
        self._loaded_unix_s = 0.0
        self.context: ssl.SSLContext = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.context.minimum_version = ssl.TLSVersion.TLSv1_3
        self.context.num_tickets = 0
        self.context.verify_mode = ssl.CERT_OPTIONAL  # a joining node has no certificate yet
        self.context.verify_flags |= ssl.VERIFY_X509_STRICT
        self.context.load_verify_locations(authority.trust_dir / "ca.crt")
        self.refresh()

    def refresh(self) -> None:
        """Load a new certificate if the issuer has changed or a day has passed."""
        issuer = (self._authority.trust_dir / "issuer.crt").read_bytes()
        if issuer == self._issuer and time.time() - self._loaded_unix_s < 86400.0:
            return
        key = certificates.new_key()
        chain = self._authority.serving_chain(key.public_key(), self._host)
        with tempfile.TemporaryDirectory() as folder:  # mode 0700; OpenSSL only reads files
            crt, key_file = Path(folder, "crt"), Path(folder, "key")
            write_file(crt, chain, 0o600)
            write_file(key_file, certificates.key_pem(key), 0o600)
            self.context.load_cert_chain(crt, key_file)
        self._issuer, self._loaded_unix_s = issuer, time.time()

    async def keep_fresh(self) -> None:
        while True:
            await asyncio.sleep(_REFRESH_S)
            with suppress(TrustError, OSError, ValueError):  # `doctor` reports an expired issuer
                self.refresh()


class _Endpoint:
    """The HTTP handlers of joins and renewals."""

    def __init__(self, authority: Authority, audit: Audit, review: Review | None) -> None:
        self._review = review
        # Waiting for the authority's lock instead would take every thread that the controller has.
        self._turn = asyncio.Lock()
        self._authority = authority
        self._audit = audit
        self._refusals = refusals.Refusals()

    async def keep_summarising(self) -> None:
        while True:
            await asyncio.sleep(refusals.WINDOW_S)
            self.summarise()

    def summarise(self) -> None:
        if summary := self._refusals.summary():
            with suppress(GridctlError):  # the journal is full, which the controller reports
                self._audit(summary)

    async def ca(self, request: "web.Request") -> "web.Response":
        from aiohttp import web

        return web.json_response(self._public())

    def _public(self) -> dict[str, str]:
        return {
            "ca": certificates.pem(self._authority.ca).decode(),
            "crl": self._authority.crl_pem().decode(),
        }

    async def join(self, request: "web.Request") -> "web.Response":
        return await self._respond("join", request, self._join)

    async def renew(self, request: "web.Request") -> "web.Response":
        return await self._respond("renew", request, self._renew)

    async def _respond(
        self, what: str, request: "web.Request", handler: Callable[[_Request, Any], Admitted]
    ) -> "web.Response":
        from aiohttp import web

        event: dict[str, Any] = {"what": what, "from": request.remote or ""}
        try:
            body = await _read_request(request)
            transport = request.transport
            peer_tls = transport.get_extra_info("ssl_object") if transport is not None else None
            if what == "join" and body.kind:
                step = await self._reviewed(body)
            else:
                step = partial(handler, body, peer_tls)
            async with self._turn:
                if request.transport is None:  # it gave up waiting, and must not hold up its own retry
                    return web.Response(status=408)
                admitted = await asyncio.to_thread(step)
        except _Refused as refused:
            return await self._refuse(event, refused)
        except (TrustError, IdentityError) as error:
            return await self._refuse(event, _Refused(403, "forbidden", str(error)))
        except GridctlError as error:  # fleet.toml or Kubernetes; the node tries again
            return await self._refuse(event, _Refused(503, "not-now", str(error)))
        leaf = identity.read_peer(x509.load_pem_x509_certificate(admitted.chain))
        answer = {"chain": admitted.chain.decode(), **self._public()}
        if admitted.listen:
            answer |= {"node": leaf.name, "listen": admitted.listen}
            event["text"] = f"{leaf.name} at {admitted.listen}, by {admitted.proof}"
        self._audit(event | {"node" if leaf.role == "node" else "who": leaf.name, "serial": leaf.serial})
        return web.json_response(answer)

    async def _reviewed(self, body: _Request) -> Callable[[], Admitted]:
        if self._review is None:
            raise _Refused(403, "forbidden", "this endpoint accepts only a token for one node")
        name, key = _read_csr(body.csr)
        return await self._review(
            Applicant(body.kind, body.secret, key, body.names or [name], body.address, body.port, body.source)
        )

    async def _refuse(self, event: dict[str, Any], refused: _Refused) -> "web.Response":
        from aiohttp import web

        status, text = refused.status, str(refused)[: refusals.TEXT_CHARS_MAX]
        if self._refusals.count(event["from"], text):
            with suppress(GridctlError):  # a full journal is no reason to hide why it was refused
                self._audit(event | {"refused": text})
        if self._refusals.throttled(event["from"]):
            status = 429
            await asyncio.sleep(refusals.DELAY_S)
        body = msgspec.json.encode(Refusal(code=refused.code, text=text))
        return web.Response(status=status, body=body, content_type="application/json")

    def _join(self, body: _Request, _: Any) -> Admitted:
        name, key = _read_csr(body.csr)
        if body.role:
            return Admitted(self._authority.admit(key, name, body.role, body.secret))
        folder = self._authority.trust_dir / "tokens"
        host = tokens.claim(folder, body.secret, name, time.time())
        return Admitted(self._authority.issue(key, "node", name, [host]))

    def _renew(self, body: _Request, peer_tls: "ssl.SSLObject | None") -> Admitted:
        peer = identity.peer_of(peer_tls, self._authority.trust_dir)
        name, key = _read_csr(body.csr)
        if (
            peer_tls
            and peer.name == name
            and (role := people.invited_role(peer_tls.getpeercert(True) or b""))
        ):
            return Admitted(self._authority.renew(peer, key, role))
        if (peer.role, peer.name) != ("node", name):
            raise _Refused(403, "forbidden", f"{peer} may not request a certificate for node {name!a}")
        return Admitted(self._authority.renew(peer, key))


async def _read_request(request: "web.Request") -> _Request:
    from aiohttp import web

    try:
        return msgspec.json.decode(
            shallow(await request.clone(client_max_size=BODY_BYTES_MAX).read()), type=_Request
        )
    except web.HTTPRequestEntityTooLarge:
        raise _Refused(413, "bad-request", f"the request exceeds {BODY_BYTES_MAX >> 10} KiB") from None
    except msgspec.MsgspecError as error:
        raise _Refused(403, "forbidden", str(error)) from None
    except (ValueError, web.RequestPayloadError, ConnectionError) as error:
        raise _Refused(400, "bad-request", f"unreadable request: {error}") from None


def _read_csr(pem: str) -> tuple[str, certificates.PublicKey]:
    """Return the name and key of a signing request; its other fields are ignored."""
    try:
        csr = x509.load_pem_x509_csr(pem.encode())
        key = csr.public_key()
        name = str(csr.subject.get_attributes_for_oid(NameOID.COMMON_NAME)[0].value)
        valid = csr.is_signature_valid
    except (
        ValueError,
        IndexError,
        TypeError,
        InvalidSignature,
        UnsupportedAlgorithm,
        x509.InvalidVersion,
    ) as error:
        raise _Refused(400, "bad-request", f"invalid signing request ({error})") from None
    if not valid or not isinstance(key, ec.EllipticCurvePublicKey) or not isinstance(key.curve, ec.SECP256R1):
        raise _Refused(400, "bad-request", "the signing request must be self-signed with a P-256 key")
    return name, key
