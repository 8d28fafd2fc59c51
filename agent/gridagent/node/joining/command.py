"""Decide whether this node has to join, and as whom; wait for a controller."""

import argparse
import random
import re
import socket
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import TextIO

from cryptography import x509
from cryptography.hazmat.primitives import hashes

from gridagent.common import enrolment, identity
from gridagent.common.backoff import backoff_s
from gridagent.common.enrolment import JoinToken, NotNow
from gridagent.common.home import Home
from gridagent.common.identity import IdentityError, Peer
from gridagent.common.notice import print_notice
from gridagent.node.joining.request import QUEUE_S, Wish, certify, config_of, configure, listen_of, root_of

WAIT_S = 60
POD_WAIT_S = 300
#: A node that can serve without the controller's answer waits no longer for it.
_OPTIONAL_S = 5.0
_PAUSE_MAX_S = 4.0
_TOKEN_LINES_MAX = 100


def join_command(arguments: argparse.Namespace) -> int:
    """Run `gridagent join`. Raises `AgentError`."""
    home, wait_s = Home(arguments.home), arguments.wait
    if arguments.node and not identity.NAME.fullmatch(arguments.node):
        raise IdentityError(
            f"invalid node name {arguments.node!a}: use 1 to 63 letters, digits, dots, dashes or underscores"
        )
    if not 0 <= arguments.port < 65536:
        raise IdentityError(f"invalid port {arguments.port}: use 1 to 65535")
    wish = Wish([arguments.node] if arguments.node else [], arguments.address, arguments.port)
    before = _valid_identity(home)
    if arguments.kubernetes is not None:
        peer = join_as_pod(Path(arguments.kubernetes), home, wish, POD_WAIT_S if wait_s is None else wait_s)
    else:
        token = read_token(sys.stdin) if arguments.token == "-" else JoinToken.decode(arguments.token)
        peer = join_with_token(token, home, wish, WAIT_S if wait_s is None else wait_s)
        if peer != before and home.socket.exists():
            print_notice("restart the agent, so that it uses the new certificate")
    print(f"{'already enrolled' if peer == before else 'joined'} as {peer}", file=sys.stderr)
    return 0


def read_token(stream: TextIO) -> JoinToken:
    """Read lines until they make a token, or an empty one follows them. Raises `IdentityError`."""
    text = ""
    for _ in range(_TOKEN_LINES_MAX):
        line = stream.readline()
        if not line or (text and not line.strip()):
            break
        text += line.strip()
        with suppress(IdentityError):
            return JoinToken.decode(text)
    return JoinToken.decode(text)


def join_with_token(token: JoinToken, home: Home, wish: Wish, wait_s: float = WAIT_S) -> Peer:
    """Join, unless the home has a valid certificate of the token's fleet. Raises `AgentError`."""
    root = root_of(home)
    if token.node:
        if wish.address or wish.port or wish.names not in ([], [token.node]):
            raise IdentityError(
                f"this token is for {token.node} at {token.listen}: leave out --node, --address and --port"
            )
        if root is None:
            return enrolment.join(token.encode(), home.root)
        wish = Wish([token.node], token.listen)
    move_away = f"move {home.trust} away to re-enrol"
    if root and root.fingerprint(hashes.SHA256()).hex() != token.ca_sha256:
        raise IdentityError(f"this node is already enrolled in another fleet: {move_away}")
    home.root.mkdir(mode=0o700, parents=True, exist_ok=True)
    with enrolment.join_lock(home.root / "join.lock"):
        config = config_of(home).table
        if root and (own := _valid_identity(home)) and not _is_revoked(own, token.url, root):
            if wish.names not in ([], [own.name]):
                raise IdentityError(f"this node is already enrolled as {own.name}: {move_away}")
            if _serves_as_requested(own, listen_of(home), wish):
                configure(home, own.name, listen_of(home))
                _learn_controllers(home, token.url)
                return own
        names = wish.names or ([str(config["node"])] if config.get("node") else host_names())
        wish = replace(wish, names=names, address=wish.address or str(config.get("listen", "")))

        def attempt(url: str) -> Peer:
            ca = enrolment.pinned_ca(replace(token, url=url))
            proof = {"secret": token.secret, "kind": "" if token.node else "list"}
            return certify(home, url, ca, proof, wish, renew_at=token.url)

        return _patiently(lambda: enrolment.at_any(token.url, attempt), wait_s)


def join_as_pod(folder: Path, home: Home, wish: Wish, wait_s: float = POD_WAIT_S) -> Peer:
    """Join with a service-account token. If that fails, a valid certificate will do. Raises `AgentError`."""
    wish = replace(wish, names=wish.names or host_names())
    if not (folder / "token").is_file():
        raise IdentityError(f"{folder / 'token'} is missing: mount a service-account token there")

    def attempt() -> Peer:
        try:  # read anew each time: the kubelet updates all three
            ca = x509.load_pem_x509_certificate((folder / "ca.crt").read_bytes())
            urls, secret = ((folder / name).read_text().strip() for name in ("url", "token"))
        except (FileNotFoundError, ValueError):
            raise NotNow(
                f"no controller has published its ca.crt and url in {folder}: see the controller's log"
            ) from None
        own, listen = _valid_identity(home), listen_of(home)
        if own and not (
            root_of(home) == ca and own.name in wish.names and _serves_as_requested(own, listen, wish)
        ):
            own = None
        proof, timeout_s = {"secret": secret, "kind": "pod"}, _OPTIONAL_S if own else QUEUE_S
        try:
            return enrolment.at_any(
                urls,
                lambda url: certify(home, url, ca, proof, wish, renew_at=folder / "url", timeout_s=timeout_s),
            )
        except IdentityError as error:
            if own is None:
                raise
            print_notice(f"keeping the present certificate: {error}")
            configure(home, own.name, listen)
            return own

    home.root.mkdir(mode=0o700, parents=True, exist_ok=True)
    with enrolment.join_lock(home.root / "join.lock"):
        return _patiently(attempt, wait_s)


def host_names() -> list[str]:
    """Return this machine's host name and, if that is short, its full name."""
    name, full = socket.gethostname(), socket.getfqdn()
    return [name, full] if full.lower().startswith(f"{name.lower()}.") else [name]


def _learn_controllers(home: Home, urls: str) -> None:
    """Add a token's controllers to those at which the node renews: the controller may have moved."""
    path = home.trust / enrolment.URL_FILE
    known = re.split("[#,]", path.read_text().strip()) if path.exists() else []
    if new := [url for url in re.split("[#,]", urls) if url not in known]:
        identity.write_file(path, f"{enrolment.one_url([*new, *known])}\n".encode(), 0o644)


def _serves_as_requested(own: Peer, listen: str, wish: Wish) -> bool:
    host, _, port = listen.rpartition(":")
    return bool(host) and wish.address in ("", listen, *own.addresses) and str(wish.port) in ("0", port)


def _valid_identity(home: Home) -> Peer | None:
    with suppress(IdentityError):
        own = identity.own_identity(home.trust)
        if time.time() < own.not_after_unix_s and not identity.is_revoked(own, home.trust):
            return own
    return None


def _is_revoked(own: Peer, urls: str, ca: x509.Certificate) -> bool:
    """Ask the controller: a revoked node is never sent the list that names it."""

    def ask(url: str) -> bool:
        crl = enrolment.revocation_lists(url, ca)
        return bool(crl) and identity.read_lists(crl, ca).revokes(own)

    try:
        return enrolment.at_any(urls, ask)
    except IdentityError as error:
        print_notice(f"cannot tell whether the certificate was revoked: {error}")
        return False


def _patiently(attempt: Callable[[], Peer], wait_s: float) -> Peer:
    deadline_s = time.monotonic() + wait_s
    failures = 0
    said = ""
    while True:
        try:
            return attempt()
        except NotNow as error:
            if time.monotonic() >= deadline_s:
                raise
            if str(error) != said:
                print_notice(f"waiting: {(said := str(error))}")
        failures += 1
        pause_s = backoff_s(failures, first_s=0.5, max_s=_PAUSE_MAX_S)
        time.sleep(random.uniform(pause_s / 2, pause_s))  # a whole fleet must not retry in step
