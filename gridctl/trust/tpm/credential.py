"""TPM2_MakeCredential without a TPM (Part 1 of the specification, "Credential Protection")."""

import hmac
import secrets

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms
from cryptography.hazmat.primitives.kdf.concatkdf import ConcatKDFHash
from cryptography.hazmat.primitives.kdf.kbkdf import KBKDFHMAC, CounterLocation, Mode

try:
    from cryptography.hazmat.decrepit.ciphers.modes import CFB
except ImportError:  # before cryptography 47
    from cryptography.hazmat.primitives.ciphers.modes import CFB

EndorsementKey = rsa.RSAPublicKey | ec.EllipticCurvePublicKey

#: Bits of an endorsement key -> the hash and the AES key's bytes in the TCG's template for it.
SUITES: dict[int, tuple[hashes.HashAlgorithm, int]] = {
    2048: (hashes.SHA256(), 16),
    3072: (hashes.SHA384(), 32),
    4096: (hashes.SHA384(), 32),
    256: (hashes.SHA256(), 16),
    384: (hashes.SHA384(), 32),
    521: (hashes.SHA512(), 32),
}
_LABEL = b"IDENTITY\0"


def make_credential(key: EndorsementKey, name: bytes, secret: bytes) -> bytes:
    """Encrypt `secret` so that only the TPM of `key` reveals it, and only if it holds the key `name`."""
    digest, aes_bytes = SUITES[key.key_size]
    seed, encrypted_seed = _seed(key, digest)

    def derive(label: bytes, context: bytes, size: int) -> bytes:
        before = CounterLocation.BeforeFixed
        return KBKDFHMAC(digest, Mode.CounterMode, size, 4, 4, before, label, context, None).derive(seed)

    cipher = Cipher(algorithms.AES(derive(b"STORAGE", name, aes_bytes)), CFB(bytes(16))).encryptor()
    encrypted = cipher.update(_sized(secret)) + cipher.finalize()
    integrity = hmac.digest(derive(b"INTEGRITY", b"", digest.digest_size), encrypted + name, digest.name)
    return _sized(_sized(integrity) + encrypted) + _sized(encrypted_seed)


def _seed(key: EndorsementKey, digest: hashes.HashAlgorithm) -> tuple[bytes, bytes]:
    """Return a new seed, and what the TPM recovers it from."""
    if isinstance(key, rsa.RSAPublicKey):
        seed = secrets.token_bytes(digest.digest_size)
        return seed, key.encrypt(seed, padding.OAEP(padding.MGF1(digest), digest, _LABEL))
    own, size = ec.generate_private_key(key.curve), (key.key_size + 7) // 8
    point = own.public_key().public_numbers()
    x, y, their_x = (number.to_bytes(size) for number in (point.x, point.y, key.public_numbers().x))
    derivation = ConcatKDFHash(digest, digest.digest_size, _LABEL + x + their_x)
    return derivation.derive(own.exchange(ec.ECDH(), key)), _sized(x) + _sized(y)


def _sized(content: bytes) -> bytes:
    return len(content).to_bytes(2) + content
