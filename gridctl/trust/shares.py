"""Split a key among people: Shamir's scheme as SLIP-39 specifies it, by its reference implementation.

No message quotes a share, not even a mistyped word of it.
"""

import hashlib
import os
import re
import unicodedata
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path

import shamir_mnemonic
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from shamir_mnemonic.wordlist import WORD_INDEX_MAP

from gridagent.common.host.fsync import make_folder
from gridagent.common.identity import NAME, write_file
from gridctl.common.decoding import decode
from gridctl.errors import Refused
from gridctl.model.security.keys import HOLDERS_MAX, Split

#: For a secret of 256 bits.
WORDS = 33
FILE_BYTES_MAX = 16_384


def check_terms(threshold: int, holders: Collection[str]) -> None:
    """Raise `Refused` unless a key can be split so."""
    for name in holders:
        if not NAME.fullmatch(name):
            text = "use 1 to 63 letters, digits, dots, dashes or underscores"
            raise Refused("bad-request", f"invalid holder's name {name[:80]!a}: {text}")
    if len({name.lower() for name in holders}) < len(holders):
        raise Refused("bad-request", "a holder is named twice: each gets one share")
    if not 2 <= len(holders) <= HOLDERS_MAX:
        raise Refused("bad-request", f"name 2 to {HOLDERS_MAX} holders, not {len(holders)}")
    if not 2 <= threshold <= len(holders):
        raise Refused("bad-request", f"the threshold must be from 2 to {len(holders)}, not {threshold}")


def deal(threshold: int, holders: Sequence[str]) -> tuple[Split, dict[str, str]]:
    """Make a key, and return its description and each holder's share. Raises `Refused`."""
    check_terms(threshold, holders)
    key = X25519PrivateKey.generate()
    (group,) = shamir_mnemonic.generate_mnemonics(1, [(threshold, len(holders))], key.private_bytes_raw())
    dealt = dict(zip(holders, group, strict=True))
    digests = {name: _digest(share) for name, share in dealt.items()}
    return Split(key.public_key().public_bytes_raw().hex(), threshold, digests), dealt


def holder_of(split: Split, share: str) -> str:
    """Return whose share this is; "" if it belongs to another split."""
    return next((name for name, digest in split.holders.items() if digest == _digest(share)), "")


def combine(split: Split, shares: Collection[str]) -> X25519PrivateKey:
    """Return the key that was split. Raises `Refused`."""
    fitting = sorted({share for share in shares if holder_of(split, share)})
    if len(fitting) < split.threshold:
        text = f"the key needs the shares of {split}; {len(fitting)} of those given belong to it"
        raise Refused("key-locked", text)
    try:
        secret = shamir_mnemonic.combine_mnemonics(fitting[: split.threshold])
        key = X25519PrivateKey.from_private_bytes(secret)
    except (shamir_mnemonic.MnemonicError, ValueError):
        key = None
    if key is None or key.public_key().public_bytes_raw().hex() != split.public:
        raise Refused("no-key", f"the shares of {split} do not yield the key on record; nothing was changed")
    return key


def parse(content: str | bytes, where: str = "the share") -> str:
    """Return a share's words, however they were wrapped, numbered or capitalised. Raises `Refused`."""
    if isinstance(content, bytes):
        content = decode(content)
    text = re.sub(r"#[^\r\n]*", "", unicodedata.normalize("NFKC", content))
    words = re.findall(r"[^\W0-9_]+", text.lower())
    unknown = next((at for at, word in enumerate(words, 1) if word not in WORD_INDEX_MAP), 0)
    if unknown:
        problem = f"word {unknown} is not in SLIP-39's list"
    elif len(words) != WORDS:
        problem = f"expected {WORDS} words, found {len(words)}"
    else:
        try:
            return str(shamir_mnemonic.Share.from_mnemonic(" ".join(words)).mnemonic())
        except shamir_mnemonic.MnemonicError:
            problem = "its checksum fails, so a word is wrong or out of order"
    raise Refused("bad-request", f"{where}: {problem}; compare it with what `gridctl keys split` wrote")


def write(folder: Path, tenant: str, split: Split, dealt: Mapping[str, str]) -> None:
    """Write a file for each holder, durably, and try each of them. Raises `OSError` or `Refused`."""
    make_folder(folder)
    os.chmod(folder, 0o700)
    paths = {name: folder / f"{name}.share" for name in dealt}
    for name, path in paths.items():
        text = (
            f"# {name}'s share for gridctl's tenant {tenant}. Keep it secret.\n"
            f"# Split {split.public[:8]}: {split}.\n{dealt[name]}\n"
        )
        write_file(path, text.encode(), 0o600)
    stored = [parse(path.read_bytes(), str(path)) for path in paths.values()]
    for first in range(0, len(stored), split.threshold):
        combine(split, (stored * 2)[first : first + split.threshold])


def _digest(share: str) -> str:
    return hashlib.sha256(share.encode()).hexdigest()
