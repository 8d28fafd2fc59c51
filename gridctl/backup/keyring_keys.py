"""Carry the root key and the audit key from one machine's keyring to another's."""

from collections.abc import Mapping

from cryptography import x509

from gridctl.backup.status import AUDIT_KEY, ROOT_KEY
from gridctl.ha.shared import audit_key
from gridctl.home import Home
from gridctl.trust import TrustError, certificates, rootkey
from gridctl.trust.checkpoints import AuditKey, account


def collect(home: Home, wanted: Mapping[str, str]) -> tuple[dict[str, str], dict[str, str]]:
    """Return the wanted keys that belong in the keyring, and for those that it does not give, why."""
    found, missing = {}, {}
    if ROOT_KEY in wanted and not (home.trust / rootkey.ENCRYPTED_FILE).exists():
        try:
            found[ROOT_KEY] = certificates.key_pem(rootkey.load(home.trust, _ca(home), None)).decode()
        except TrustError as error:
            missing[ROOT_KEY] = str(error)
    if AUDIT_KEY in wanted:
        try:
            if (key := audit_key(home, make=False)) and key.id == wanted[AUDIT_KEY]:
                found[AUDIT_KEY] = key.private_bytes().hex()
            else:
                missing[AUDIT_KEY] = "the keyring does not have the key that last signed the journal"
        except TrustError as error:
            missing[AUDIT_KEY] = str(error)
    return found, missing


def install(keys: Mapping[str, str], staged: Home, home: Home, passphrase: str) -> list[str]:
    """Store the keys for a home whose files are still in `staged`; return notes. Raises `TrustError`."""
    notes: list[str] = []
    if ROOT_KEY in keys:
        key = rootkey.parse(keys[ROOT_KEY].encode(), staged.trust, _ca(staged))
        rootkey.store(staged.trust, _ca(staged), key, lambda _: passphrase, notes.append)
        if (staged.trust / rootkey.ENCRYPTED_FILE).exists():
            notes[-1] += ", under the backup's passphrase"
    if AUDIT_KEY in keys:
        name = account(staged.trust, home.journal)
        restored = AuditKey.from_bytes(name, bytes.fromhex(keys[AUDIT_KEY]))
        try:
            if (present := AuditKey.from_keyring(name, make=False)) is None:
                restored.store()
            elif present.id != restored.id:
                notes.append("the keyring has another audit key for this fleet, which was kept")
        except TrustError as error:
            notes.append(f"the audit key stays in the backup, and the journal will not be signed: {error}")
    return notes


def _ca(home: Home) -> x509.Certificate:
    return x509.load_pem_x509_certificate((home.trust / "ca.crt").read_bytes())
