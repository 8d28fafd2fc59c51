"""Store the root key in the OS keyring, or else in a file encrypted under a passphrase.

It is needed only to create a fleet and to renew or revoke an issuer; the controller never needs it.
"""

import base64
import json
import os
from collections.abc import Callable
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.kdf.scrypt import Scrypt

from gridagent.common.identity import write_file
from gridctl.trust import certificates, keyrings
from gridctl.trust.errors import KeyringUnavailable, TrustError

#: Prompts for a passphrase with the given text.
Prompt = Callable[[str], str]

ENCRYPTED_FILE = "root.key.enc"
#: A job of `gridctl launch` has nobody to ask. Its root is worth no more than the other keys in its folder.
PLAIN_FILE = "root.key"
PASSPHRASE_CHARS_MIN = 12
_SERVICE = "gridctl root key"
#: 128 MiB and about half a second for each guess.
_SCRYPT = {"n": 1 << 17, "r": 8, "p": 1}


def store(
    folder: Path,
    ca: x509.Certificate,
    key: certificates.Key,
    prompt: Prompt | None,
    report: Callable[[str], object],
) -> None:
    """Store the key of `ca` in the keyring, or else in `folder` under a passphrase.

    `report` receives one line with the key's location and, if it is not the keyring, the reason. Raises
    `KeyringIsLocked`, or `TrustError` if neither a keyring nor a passphrase is available.
    """
    try:
        where = _store_in_keyring(ca, key)
    except KeyringUnavailable as reason:
        if prompt is None:
            raise TrustError(
                f"{reason}, and there is no terminal to ask for a passphrase: start a keyring service"
                " (Secret Service), run this on a terminal, or pass --passphrase-file FILE"
            ) from None
        path = folder / ENCRYPTED_FILE
        report(f"{reason}: storing the root key in a passphrase-encrypted file instead")
        _store_in_file(path, ca, key, prompt)
        return
    report(f"the root key is in the keyring ({where})")


def load(folder: Path, ca: x509.Certificate, prompt: Prompt | None) -> certificates.Key:
    """Return the root key. Raises `TrustError` (locked, missing, wrong passphrase, not the key of `ca`)."""
    if (folder / PLAIN_FILE).exists():
        return parse((folder / PLAIN_FILE).read_bytes(), folder, ca)
    path = folder / ENCRYPTED_FILE
    text = _load_from_file(path, ca, prompt) if path.exists() else _load_from_keyring(ca)
    return parse(text, folder, ca)


def parse(text: bytes, folder: Path, ca: x509.Certificate) -> certificates.Key:
    """Return the key in this PEM. Raises `TrustError` unless it is the key of `ca`."""
    key = serialization.load_pem_private_key(text, password=None)
    if not isinstance(key, ec.EllipticCurvePrivateKey) or key.public_key() != ca.public_key():
        raise TrustError(f"the stored root key does not belong to {folder / 'ca.crt'}")
    return key


# --------------------------------------------------------------------------------------------------
# Keyring


def _account(ca: x509.Certificate) -> str:
    return f"SHA256:{ca.fingerprint(hashes.SHA256()).hex()}"


def _store_in_keyring(ca: x509.Certificate, key: certificates.Key) -> str:
    backend, text = keyrings.backend(), certificates.key_pem(key).decode()
    keyrings.call(backend, lambda: backend.set_password(_SERVICE, _account(ca), text))
    if keyrings.call(backend, lambda: backend.get_password(_SERVICE, _account(ca))) != text:
        raise TrustError(f"the keyring {keyrings.name(backend)} did not return the stored key")
    return keyrings.name(backend)


def _load_from_keyring(ca: x509.Certificate) -> bytes:
    backend = keyrings.backend()
    text = keyrings.call(backend, lambda: backend.get_password(_SERVICE, _account(ca)))
    if text is None:
        raise TrustError(
            f"the keyring {keyrings.name(backend)} has no root key for {_account(ca)[:23]}...: was the fleet"
            " created by another user or on another machine?"
        )
    return str(text).encode()


# --------------------------------------------------------------------------------------------------
# Encrypted file


def _store_in_file(path: Path, ca: x509.Certificate, key: certificates.Key, prompt: Prompt) -> None:
    passphrase = prompt(
        f"New passphrase for the fleet's root key, at least {PASSPHRASE_CHARS_MIN} characters: "
    )
    if len(passphrase) < PASSPHRASE_CHARS_MIN:
        raise TrustError(f"the passphrase is too short: at least {PASSPHRASE_CHARS_MIN} characters")
    if prompt("Repeat the passphrase: ") != passphrase:
        raise TrustError("the two passphrases differ; run this again")
    salt, nonce = os.urandom(16), os.urandom(12)
    ciphertext = AESGCM(_stretch(passphrase, salt)).encrypt(
        nonce, certificates.key_pem(key), _account(ca).encode()
    )
    fields = {"salt": salt, "nonce": nonce, "sealed": ciphertext}
    document = {name: base64.b64encode(value).decode() for name, value in fields.items()}
    write_file(path, json.dumps({"cipher": "scrypt-aes256gcm", **_SCRYPT, **document}).encode(), 0o600)


def _load_from_file(path: Path, ca: x509.Certificate, prompt: Prompt | None) -> bytes:
    if prompt is None:
        raise TrustError(
            f"{path} needs its passphrase, but no terminal is available: pass --passphrase-file FILE"
        )
    try:
        document = json.loads(path.read_bytes())
        if (document["cipher"], *(document[name] for name in _SCRYPT)) != (
            "scrypt-aes256gcm",
            *_SCRYPT.values(),
        ):
            raise ValueError("unknown cipher")
        salt, nonce, ciphertext = (base64.b64decode(document[name]) for name in ("salt", "nonce", "sealed"))
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise TrustError(f"{path} is damaged ({error}): restore it from a backup") from None
    key = _stretch(prompt("Passphrase of the fleet's root key: "), salt)
    try:
        return AESGCM(key).decrypt(nonce, ciphertext, _account(ca).encode())
    except InvalidTag:
        raise TrustError(f"wrong passphrase for {path}, or the file is damaged") from None


def _stretch(passphrase: str, salt: bytes) -> bytes:
    return Scrypt(salt=salt, length=32, **_SCRYPT).derive(passphrase.encode())
