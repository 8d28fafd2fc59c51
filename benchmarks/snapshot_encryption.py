"""What encryption adds to writing and reading a snapshot in /dev/shm: CPU time, in alternating rounds."""

import statistics
import tempfile
import time

import torch
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from gridagent.node.checkpoint import keys, snapshot_file
from gridagent.train.rank.inventory import StateEntry
from gridagent.train.replication import snapshots
from gridagent.wire.protection import EscrowKey, Snapshot, SnapshotKey

ROUNDS = 7
TAKEN = Snapshot("0123abcd", 0, 0, 5)


def round_s(entries: list[StateEntry], *, encrypted: bool) -> tuple[float, float]:
    """Return the time to write, and to read."""
    writer = snapshot_file.WriterKeys()
    about = SnapshotKey(EscrowKey("default", keys.public_key_hex(X25519PrivateKey.generate())), TAKEN.name, 0)
    with tempfile.TemporaryFile(dir="/dev/shm") as file:
        began_s = time.process_time()
        snapshots.write(content := writer.encrypting(file, about) if encrypted else file, TAKEN, entries)
        content.flush()
        file.seek(0)
        written_s = time.process_time()
        if (header := snapshot_file.read_header(file)) and (key := writer.key_of(header)):
            content = snapshot_file.decrypting(file, header, key)
        snapshots.read(content, TAKEN)
        return written_s - began_s, time.process_time() - written_s


def main() -> None:
    torch.set_num_threads(1)
    entries = [StateEntry(f"model/{layer}", "parameters", torch.randn(1 << 20)) for layer in range(12)]
    rounds = [[round_s(entries, encrypted=on) for on in (False, True)] for _ in range(ROUNDS)]
    for at, what in enumerate(("write", "read")):
        plain_s, encrypted_s = (statistics.median(pair[on][at] for pair in rounds) for on in (0, 1))
        print(f"{what} 48 MiB: {plain_s:.3f} s, encrypted {encrypted_s:.3f} s ({encrypted_s / plain_s:.2f}x)")


if __name__ == "__main__":
    main()
