"""An authority that keeps its root key, in a file: the keyring of whoever runs the tests is left alone."""

from pathlib import Path

from gridctl.trust import Authority, rootkey

PASSPHRASE = "correct horse battery"


def authority_with_root_key(trust: Path, fleet: str) -> Authority:
    return Authority._make(
        trust,
        fleet,
        lambda folder, ca, key: rootkey._store_in_file(
            folder / rootkey.ENCRYPTED_FILE, ca, key, lambda _: PASSPHRASE
        ),
    )
