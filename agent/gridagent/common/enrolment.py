"""Obtain and renew a node's certificate. Private keys are generated on the node and never leave it.

The token that `gridctl enroll` prints carries the controller's join address, a one-time secret and the
SHA-256 of the fleet's root certificate, so the node authenticates the controller before sending the secret.
"""

import base64
import binascii
import hmac
import json
import os
import re
import shutil
import ssl
import urllib.parse
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any, Self, TypeVar

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

from gridagent.common import https, identity
from gridagent.common.host.fsync import sync_folder
from gridagent.common.identity import IdentityError, Peer, write_file
from gridagent.common.locks import open_lock

T = TypeVar("T")

_PREFIX = "gridjoin1."
URL_FILE = "controller.url"
TIMEOUT_S = 15.0
_RESPONSE_BYTES_MAX = 4 << 20


class NotNow(IdentityError):
    """No controller has decided on the request, so it may be repeated."""


@dataclass(frozen=True)
class JoinToken:
    """The token that `gridctl enroll` prints and `gridagent join` takes."""

    url: str  #: https URL of the controller's join endpoint; others may follow as `#URL,URL`
    node: str  #: "": one of a list of nodes, which the controller keeps
    listen: str  #: host:port where the node's agent will serve
    ca_sha256: str  #: hexadecimal, of the DER form of ca.crt
    secret: str

    def encode(self) -> str:
        text = json.dumps(asdict(self), separators=(",", ":"))
        return _PREFIX + base64.urlsafe_b64encode(text.encode()).decode().rstrip("=")

    @classmethod
    def decode(cls, text: str) -> Self:
        """Parse a token. Raises `IdentityError` if it is incomplete or malformed."""
        text = "".join(text.split()).strip("'\"`")  # as mail wraps it and people quote it
        body = text.removeprefix(_PREFIX)
        try:
            if body == text:
                raise ValueError("wrong prefix")
            token = cls(**json.loads(base64.urlsafe_b64decode(body + "=" * (-len(body) % 4))))
            all_strings = all(isinstance(value, str) for value in asdict(token).values())
            if not (
                all_strings
                and (identity.NAME.fullmatch(token.node) or token.node == token.listen == "")
                and re.fullmatch("[0-9a-f]{64}", token.ca_sha256)
            ):
                raise ValueError("wrong field")
        except (ValueError, TypeError, binascii.Error):
            raise IdentityError(
                "invalid or incomplete token: copy the whole output of `gridctl enroll`"
            ) from None
        return token


def join(token_text: str, home: Path) -> Peer:
    """Enroll this node. Afterwards `home/trust` is complete or, on any error, still absent.

    Writes `home/agent.toml` (node and listen) if there is none. Raises `IdentityError`.
    """
    token = JoinToken.decode(token_text)
    home.mkdir(mode=0o700, parents=True, exist_ok=True)
    trust, folder = home / "trust", home / "trust.joining"
    with join_lock(home / "join.lock"):
        if trust.exists() and any(trust.iterdir()):
            raise IdentityError(
                f"{trust} is not empty: this node is already enrolled; move the folder away to re-enrol"
            )
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir(mode=0o700)
        try:
            write_file(folder / URL_FILE, token.url.encode() + b"\n", 0o644)
            peer = at_any(token.url, lambda url: _join_into(folder, replace(token, url=url)))
            _write_config(home / "agent.toml", token)
            os.rename(folder, trust)
            sync_folder(home)
        except OSError as error:
            raise IdentityError(f"cannot write {home}: {error}; get a new token and join again") from error
        finally:
            shutil.rmtree(folder, ignore_errors=True)
    return peer


def renew(home: Path, url: str = "") -> Peer:
    """Certify a new key at the controller's join endpoint (default: any that the node knows).

    Both files change atomically; the caller then runs `identity.reload` on its TLS contexts. Blocks, so call
    it in a thread. Raises `IdentityError`, in which case the old pair stays in use.
    """
    trust = home / "trust"
    own = identity.own_identity(trust)
    try:
        url = url or (trust / URL_FILE).read_text().strip()
    except OSError as error:
        raise IdentityError(f"renewal URL unknown ({error}): re-enrol this node") from error
    return at_any(url, lambda one: _renew_at(one, trust, own))


def keep_controllers(trust: Path, urls: list[str]) -> None:
    """Remember where to renew. Raises `IdentityError`."""
    if not urls or not all(re.fullmatch(r"https://[][A-Za-z0-9.:-]{1,260}:[0-9]{1,5}", url) for url in urls):
        raise IdentityError("expected a list of URLs like https://HOST:PORT")
    try:
        write_file(trust / URL_FILE, f"{one_url(urls)}\n".encode(), 0o644)
    except OSError as error:
        raise IdentityError(f"cannot write {trust / URL_FILE}: {error.strerror}") from error


def one_url(urls: list[str]) -> str:
    """Return the first URL with the others as its fragment, which an older agent ignores."""
    return ",".join(urls).replace(",", "#", 1)


def at_any(urls: str, attempt: Callable[[str], T]) -> T:
    """Try each controller in turn: only the leader issues certificates."""
    errors = []
    for url in re.split("[#,]", urls):
        try:
            return attempt(url)
        except IdentityError as error:
            errors.append(error)
    decided = [error for error in errors if not isinstance(error, NotNow)]
    raise (IdentityError if decided else NotNow)("; ".join(map(str, decided or errors)))


def _renew_at(url: str, trust: Path, own: Peer) -> Peer:
    key, csr = new_request(own.name)

    def compose(connected: ssl.SSLSocket) -> dict[str, str]:
        identity.peer_of(connected, trust)  # which also refuses a revoked controller
        return {"csr": csr}

    answer = post(url, identity.client_context(trust), "/v1/renew", compose).accepted()
    ca = x509.load_pem_x509_certificate((trust / "ca.crt").read_bytes())
    chain, crl, peer = verify_response(answer, ca, key, own.name)
    try:
        with suppress(IdentityError):  # the installed revocation list is newer
            identity.install_crl(trust, crl)
        identity.replace_pair(trust, "node", chain, key_pem(key))
    except OSError as error:
        raise IdentityError(f"cannot write the new certificate into {trust}: {error}") from error
    return peer


def _join_into(folder: Path, token: JoinToken) -> Peer:
    key, csr = new_request(token.node)
    write_file(folder / "node.key", key_pem(key), 0o600)  # before the token is spent: the disk may be full
    ca = pinned_ca(token)
    write_file(folder / "ca.crt", ca.public_bytes(serialization.Encoding.PEM), 0o644)
    body = {"secret": token.secret, "csr": csr}
    answer = post(token.url, verifying_context(ca), "/v1/join", lambda _: body).accepted()
    chain, crl, peer = verify_response(answer, ca, key, token.node)
    write_file(folder / "node.crt", chain, 0o644)
    write_file(folder / "crl.pem", crl, 0o644)
    return peer


def verifying_context(ca: x509.Certificate) -> ssl.SSLContext:
    """Return the context of a client that has no certificate, and accepts servers that `ca` certifies."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    context.load_verify_locations(cadata=ca.public_bytes(serialization.Encoding.DER))
    return context


def revocation_lists(url: str, ca: x509.Certificate) -> bytes:
    """Fetch a controller's revocation lists, as PEM; b"" if it sends none. Raises `IdentityError`."""

    def check(connected: ssl.SSLSocket) -> bytes:
        _check_is_controller(url, connected)
        return b""

    answer = _request("GET", url, verifying_context(ca), "/v1/ca", check).accepted()
    return str(answer.get("crl") or "").encode()


def pinned_ca(token: JoinToken) -> x509.Certificate:
    """Fetch the fleet's root certificate over an unverified connection and check its fingerprint."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    answer = _request("GET", token.url, context, "/v1/ca").accepted()
    try:
        ca = x509.load_pem_x509_certificate(str(answer["ca"]).encode())
    except (KeyError, ValueError):
        raise IdentityError(f"the server at {token.url} is not a gridctl controller") from None
    found = ca.fingerprint(hashes.SHA256()).hex()
    if not hmac.compare_digest(found, token.ca_sha256):
        raise IdentityError(
            f"{token.url} presents another fleet's root certificate (SHA-256 {found[:16]}..., expected"
            f" {token.ca_sha256[:16]}...): an old token or a man in the middle. The secret was not sent"
        )
    return ca


def verify_response(
    answer: dict[str, Any], ca: x509.Certificate, key: ec.EllipticCurvePrivateKey, node: str
) -> tuple[bytes, bytes, Peer]:
    """Verify the controller's response and return its chain, revocation lists and identity."""
    try:
        chain, crl = answer["chain"].encode(), answer["crl"].encode()
        leaf, issuer = x509.load_pem_x509_certificates(chain)
        leaf.verify_directly_issued_by(issuer)
        issuer.verify_directly_issued_by(ca)
    except (KeyError, AttributeError, ValueError, TypeError, InvalidSignature) as error:
        raise IdentityError(
            f"the controller's response is not a certificate chain of this fleet ({error!r})"
        ) from None
    peer = identity.read_peer(leaf)
    if leaf.public_key() != key.public_key() or (peer.role, peer.name) != ("node", node):
        raise IdentityError(f"the controller certified {peer}, not this node's key as node {node}")
    identity.read_lists(crl, ca)
    return chain, crl, peer


def new_request(
    node: str, key: ec.EllipticCurvePrivateKey | None = None
) -> tuple[ec.EllipticCurvePrivateKey, str]:
    """Return a new key (or `key`), and the request to certify it under this name."""
    key = key or ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, node)])
    csr = x509.CertificateSigningRequestBuilder().subject_name(name).sign(key, hashes.SHA256())
    return key, csr.public_bytes(serialization.Encoding.PEM).decode()


def key_pem(key: ec.EllipticCurvePrivateKey) -> bytes:
    """Return a key as unencrypted PKCS#8, for files of mode 0600 and for the keyring."""
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )


def _write_config(path: Path, token: JoinToken) -> None:
    if not path.exists():
        write_file(
            path, f"node = {json.dumps(token.node)}\nlisten = {json.dumps(token.listen)}\n".encode(), 0o644
        )


# --------------------------------------------------------------------------------------------------
# HTTP


@dataclass(frozen=True)
class Answer:
    """A controller's response: its status code and its JSON."""

    status: int
    fields: dict[str, Any]

    def accepted(self) -> dict[str, Any]:
        """Return the fields. Raises `IdentityError` for a refusal."""
        if self.status != 200:
            reason = "".join(filter(str.isprintable, str(self.fields.get("text", self.status))))  # untrusted
            final = self.fields.get("code") in ("forbidden", "bad-request")
            raise (IdentityError if final else NotNow)(f"the controller refused: {reason[:500]}")
        return self.fields


def post(
    url: str,
    context: ssl.SSLContext,
    path: str,
    compose: Callable[[ssl.SSLSocket], dict[str, Any]],
    timeout_s: float = TIMEOUT_S,
) -> Answer:
    """Post what `compose` returns. It is called once the server has proved to be a controller.

    Raises `IdentityError`, which is `NotNow` if there is no response.
    """

    def checked_body(connected: ssl.SSLSocket) -> bytes:
        _check_is_controller(url, connected)
        return json.dumps(compose(connected)).encode()

    return _request("POST", url, context, path, checked_body, timeout_s)


def _check_is_controller(url: str, connected: ssl.SSLSocket) -> None:
    """Refuse a node: it has a server certificate from the same root."""
    server = identity.read_peer(x509.load_der_x509_certificate(connected.getpeercert(True) or b""))
    if server.role != "operator":
        raise IdentityError(f"expected the controller at {url}, but {server} answered")


def _request(
    method: str,
    url: str,
    context: ssl.SSLContext,
    path: str,
    compose: Callable[[ssl.SSLSocket], bytes] | None = None,
    timeout_s: float = TIMEOUT_S,
) -> Answer:
    parts = urllib.parse.urlsplit(url)
    if parts.scheme != "https" or not parts.hostname:
        raise IdentityError(f"{url!a} is not an https URL")
    try:
        response = https.request(
            method,
            f"https://{parts.netloc}{path}",
            context,
            timeout_s=timeout_s,
            connect_s=min(timeout_s, TIMEOUT_S),
            bytes_max=_RESPONSE_BYTES_MAX,
            compose=compose,
        )
    except ssl.SSLCertVerificationError as error:
        raise IdentityError(
            f"the certificate of {url} was rejected: {error.verify_message} (if it is not yet valid or"
            " has expired, compare this machine's clock with the controller's)"
        ) from error
    except OSError as error:
        raise NotNow(f"no response from {url}: {error!r}") from error
    try:
        fields = json.loads(response.body)
    except ValueError:
        fields = None
    if not isinstance(fields, dict):
        raise IdentityError(f"{url}{path} returned status {response.status} and no JSON")
    return Answer(response.status, fields)


@contextmanager
def join_lock(path: Path) -> Iterator[None]:
    """Keep a second join out of the home. Raises `IdentityError`."""
    try:
        descriptor = open_lock(path)
    except BlockingIOError:
        raise IdentityError(f"another `gridagent join` holds {path}") from None
    try:
        yield
    finally:
        os.close(descriptor)
