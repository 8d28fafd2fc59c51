"""Check that an endorsement key's certificate chains to a CA that the site names."""

import base64
import contextlib
import hashlib
import re
from collections.abc import Sequence
from datetime import UTC, datetime
from functools import lru_cache
from pathlib import Path
from typing import Any

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from gridctl.trust.tpm.certificate import Certificate, load
from gridctl.trust.tpm.credential import SUITES, EndorsementKey
from gridctl.trust.tpm.structures import NotAttested

PEM = "-----BEGIN"
EK_PURPOSE = x509.ObjectIdentifier("2.23.133.8.1")
TPM_MAKER = x509.ObjectIdentifier("2.23.133.2.1")
#: A CA that is limited to purposes needs one of the TCG's, or "any".
_CA_PURPOSES = ("2.23.133.", "2.5.29.37.0")
_ENDINGS = (".pem", ".crt", ".cer", ".der")
_UNDERSTOOD = (
    x509.BasicConstraints,
    x509.KeyUsage,
    x509.ExtendedKeyUsage,
    x509.SubjectAlternativeName,
    x509.CertificatePolicies,
)
_UNREADABLE = (
    ValueError,
    TypeError,
    KeyError,
    UnsupportedAlgorithm,
    x509.InvalidVersion,
    x509.DuplicateExtension,
    x509.UnsupportedGeneralNameType,
)


def load_authorities(source: str, folder: Path) -> list[Certificate]:
    """Return the CAs in PEM text, or in a file or folder relative to `folder`. Raises `NotAttested`."""
    where: object = "endorsement_ca"
    try:
        if PEM in source:
            return list(_parse(source.encode()))
        where = path = folder / source
        found: list[Certificate] = []
        for file in sorted(path.iterdir()) if path.is_dir() else [path]:
            if file == path or file.suffix.lower() in _ENDINGS:
                where = file
                found += _parse(file.read_bytes())
        if found:
            return found
        flaw = "holds no certificate"
    except OSError as error:
        flaw = f"cannot be read ({error.strerror})"
    except _UNREADABLE:
        flaw = "is not certificates in PEM or DER"
    raise NotAttested("no-ca", f"{where} {flaw}: put the CA certificates of your TPMs' makers there")


@lru_cache(maxsize=1024)
def _parse(content: bytes) -> Sequence[Certificate]:
    blocks = re.findall(rb"-----BEGIN CERTIFICATE-----([^-]*)", content)
    return [load(base64.b64decode(block)) for block in blocks] or [load(content)]


def certified_key(
    certificate: bytes, intermediates: list[bytes], authorities: list[Certificate], now_unix_s: float
) -> EndorsementKey:
    """Return the key of an endorsement certificate, if its chain is valid. Raises `NotAttested`."""
    try:
        leaf = load(certificate)
        key, issuer = leaf.fields.public_key(), leaf.fields.issuer.rfc4514_string()
        begin, end = leaf.fields.not_valid_before_utc, leaf.fields.not_valid_after_utc
        is_endorsement = _is_endorsement(leaf)
    except _UNREADABLE as error:
        raise NotAttested("unknown-ek", f"its endorsement certificate is unreadable: {error}") from None
    what = f"the certificate of its endorsement key, from {issuer[:200]!a},"
    if not is_endorsement:
        raise NotAttested("unknown-ek", f"{what} was issued for another purpose")
    if not isinstance(key, EndorsementKey) or key.key_size not in SUITES:
        raise NotAttested("unknown-ek", f"{what} has an unsupported type of key")
    now = datetime.fromtimestamp(now_unix_s, UTC)
    if not begin <= now <= end:
        raise NotAttested("unknown-ek", f"{what} is valid only from {begin:%Y-%m-%d} to {end:%Y-%m-%d}")
    untrusted = []
    for content in intermediates:
        with contextlib.suppress(*_UNREADABLE):
            untrusted.append(load(content))
    if not _has_chain(leaf, untrusted, authorities, now):
        advice = "if that is its maker, add the CA and its intermediates to endorsement_ca"
        raise NotAttested("unknown-ek", f"{what} has no valid chain to a known CA: {advice}")
    return key


def fingerprint(key: EndorsementKey) -> str:
    """Return the SHA-256 of a public key in DER."""
    return hashlib.sha256(key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)).hexdigest()


def _has_chain(
    leaf: Certificate,
    untrusted: list[Certificate],
    authorities: list[Certificate],
    now: datetime,
) -> bool:
    """Search breadth first. The library's verifier takes only certificates in strict DER."""
    level, depth = {leaf}, 0
    while level:
        if any(_has_issued(ca, child, depth, now) for child in level for ca in authorities):
            return True
        level = {ca for child in level for ca in untrusted if _has_issued(ca, child, depth, now)}
        untrusted, depth = [ca for ca in untrusted if ca not in level], depth + 1
    return False


def _has_issued(ca: Certificate, child: Certificate, depth: int, now: datetime) -> bool:
    """Return whether `ca` signed `child` and was allowed to, with `depth` other CAs below it."""
    try:
        if not child.is_signed_by(ca):
            return False
        found = _extensions(ca)
    except _UNREADABLE:
        return False
    constraints, usage = found.get(x509.BasicConstraints), found.get(x509.KeyUsage)
    purposes = [oid.dotted_string for oid in found.get(x509.ExtendedKeyUsage, [EK_PURPOSE])]
    return bool(
        constraints
        and constraints.ca
        and (constraints.path_length is None or depth <= constraints.path_length)
        and (usage is None or usage.key_cert_sign)
        and any(purpose.startswith(_CA_PURPOSES) for purpose in purposes)
        and ca.fields.not_valid_before_utc <= now <= ca.fields.not_valid_after_utc
    )


def _extensions(certificate: Certificate) -> dict[type, Any]:
    """Raises `ValueError` for a restriction that is not checked here."""
    for extension in certificate.fields.extensions:
        restricts = extension.critical or isinstance(extension.value, x509.NameConstraints)
        if restricts and not isinstance(extension.value, _UNDERSTOOD):
            raise ValueError(f"unsupported extension {extension.oid.dotted_string}")
    return {type(extension.value): extension.value for extension in certificate.fields.extensions}


def _is_endorsement(leaf: Certificate) -> bool:
    """A CA may also certify keys that lie outside any TPM, and those could answer every credential."""
    found = _extensions(leaf)
    if (constraints := found.get(x509.BasicConstraints)) and constraints.ca:
        return False
    if (usage := found.get(x509.KeyUsage)) and not (usage.key_encipherment or usage.key_agreement):
        return False
    if x509.ExtendedKeyUsage in found:
        return EK_PURPOSE in found[x509.ExtendedKeyUsage]
    names = found.get(x509.SubjectAlternativeName, x509.SubjectAlternativeName([]))
    return any(
        name.get_attributes_for_oid(TPM_MAKER) for name in names.get_values_for_type(x509.DirectoryName)
    )
