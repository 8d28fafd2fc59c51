"""Ask a verified controller for a name, an address and a certificate, and put them into the home."""

import json
import os
import shutil
import ssl
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from gridagent.common import enrolment, identity
from gridagent.common.home import Home
from gridagent.common.host.fsync import sync_folder
from gridagent.common.identity import IdentityError, Peer, write_file
from gridagent.common.toml_file import Document

#: Joins take turns. In a large fleet, a node that gave up early would only queue again at the end.
QUEUE_S = 300.0


@dataclass(frozen=True)
class Wish:
    """What the node asks for. The controller decides."""

    names: list[str]  #: what it may be called, best first
    address: str = ""  #: HOST[:PORT]; "": any
    port: int = 0


def certify(
    home: Home,
    url: str,
    ca: x509.Certificate,
    proof: dict[str, str],
    wish: Wish,
    *,
    renew_at: str | Path,
    timeout_s: float = QUEUE_S,
) -> Peer:
    """Join at one controller. `renew_at`: URLs, or a file that keeps them current. Raises `IdentityError`."""
    pending = home.root / "join.key"
    key, csr = enrolment.new_request(wish.names[0][:63], _read_key(pending))
    # Kept until the end: if the answer is lost, the same key shows that this is not a second join.
    write_file(pending, enrolment.key_pem(key), 0o600)

    def compose(connected: ssl.SSLSocket) -> dict[str, Any]:
        _refuse_revoked(home, ca, url, connected.getpeercert(True) or b"")
        return {**proof, **vars(wish), "csr": csr, "source": connected.getsockname()[0]}

    answer = enrolment.post(url, enrolment.verifying_context(ca), "/v1/join", compose, timeout_s).accepted()
    chain, crl, peer = enrolment.verify_response(answer, ca, key, answer.get("node", wish.names[0]))
    listen = answer.get("listen", wish.address)
    configure(home, peer.name, listen)
    in_place = root_of(home) == ca  # running ranks read the folder
    folder = home.trust if in_place else home.root / "trust.joining"
    if not in_place:
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir(mode=0o700)
        write_file(folder / "ca.crt", ca.public_bytes(serialization.Encoding.PEM), 0o644)
    _install_lists(folder, crl, ca)
    write_file(folder / "listen", listen.encode(), 0o644)
    _remember(folder / enrolment.URL_FILE, renew_at)
    identity.replace_pair(folder, "node", chain, enrolment.key_pem(key))
    if not in_place:
        if home.trust.exists() and any(home.trust.iterdir()):
            os.rename(home.trust, home.root / f"trust.{time.time_ns()}")
        os.rename(folder, home.trust)
    pending.unlink()
    sync_folder(home.root)
    return peer


def _refuse_revoked(home: Home, ca: x509.Certificate, url: str, certificate: bytes) -> None:
    """Keep the token from whoever has a stolen issuer key."""
    try:
        lists = identity.read_lists((home.trust / "crl.pem").read_bytes(), ca)
    except (OSError, IdentityError):
        return  # it has no list of this fleet yet
    if lists.revokes(identity.read_peer(x509.load_der_x509_certificate(certificate))):
        raise enrolment.NotNow(f"{url} has a certificate of a revoked issuer; the token was not sent")


def root_of(home: Home) -> x509.Certificate | None:
    """Return the root certificate of the fleet that this home belongs to, if any."""
    with suppress(FileNotFoundError, ValueError):
        return x509.load_pem_x509_certificate((home.trust / "ca.crt").read_bytes())
    return None


def config_of(home: Home) -> Document:
    """Return agent.toml, which may be missing, or hold only what all nodes share."""
    return Document(home.config_file, None if home.config_file.exists() else "")


def listen_of(home: Home) -> str:
    """Return where the agent serves, also after a site's template has replaced agent.toml; or ""."""
    granted = home.trust / "listen"
    return str(config_of(home).table.get("listen") or (granted.read_text() if granted.exists() else ""))


def configure(home: Home, node: str, listen: str) -> None:
    """Set these two keys of agent.toml, and keep the rest."""
    file = before = config_of(home)
    for key, value in (("listen", listen), ("node", node)):
        if file.table.get(key) != value:
            line = f"{key} = {json.dumps(value)}"
            text = file.with_line((key,), line) if key in file.table else f"{line}\n{file.text}"
            file = Document(file.path, text)
    if file is not before:
        mode = file.path.stat().st_mode & 0o777 if file.path.exists() else 0o644
        write_file(file.path, file.text.encode(), mode)


def _install_lists(folder: Path, crl: bytes, ca: x509.Certificate) -> None:
    path = folder / "crl.pem"
    with suppress(FileNotFoundError, IdentityError):
        if identity.read_lists(path.read_bytes(), ca).sort_key >= identity.read_lists(crl, ca).sort_key:
            return
    write_file(path, crl, 0o644)


def _remember(path: Path, renew_at: str | Path) -> None:
    if isinstance(renew_at, Path):
        path.unlink(missing_ok=True)
        path.symlink_to(renew_at.absolute())
    else:
        write_file(path, f"{renew_at}\n".encode(), 0o644)


def _read_key(path: Path) -> ec.EllipticCurvePrivateKey | None:
    with suppress(FileNotFoundError, ValueError):
        key = serialization.load_pem_private_key(path.read_bytes(), password=None)
        return key if isinstance(key, ec.EllipticCurvePrivateKey) else None
    return None
