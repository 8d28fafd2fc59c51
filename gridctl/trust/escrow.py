"""Per-tenant escrow keys, which nodes use to wrap the data keys of the tenant's checkpoints.

`trust/escrow/TENANT.json` is stored beside the issuer's key and protected the same way, because the
controller releases keys unattended. Without this file, none of the tenant's checkpoints can be decrypted.
If people have split it (`shares`), its private keys are wrapped for a key that only their shares yield.
"""

import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

import msgspec
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from gridagent.common.host.fsync import make_folder
from gridagent.common.identity import NAME, write_file
from gridagent.node.checkpoint import keys
from gridagent.node.checkpoint.rpc import CheckpointError
from gridagent.wire import Release, Shard, SnapshotKey, Terms
from gridctl.errors import Refused
from gridctl.model.recovery.checkpoints import EXPORTER, Checkpoint, ExportGrant
from gridctl.model.security.keys import Split
from gridctl.trust.revocations import locked

#: Long enough for a large checkpoint over a slow link.
_EXPORT_S = 7 * 86400.0
#: The keys that people's shares have yielded, by escrow file and public key. They end with the process.
_UNLOCKED: dict[Path, dict[str, X25519PrivateKey]] = {}


class _SplitFile(msgspec.Struct, forbid_unknown_fields=True):
    """Without a split, the file holds only the generations."""

    generations: dict[str, str]
    split: Split | None = None
    proposed: Split | None = None


class Escrow:
    """A tenant's escrow keys. Each change is one atomic write. Raises `Refused`.

    `generations` maps public to private keys, oldest first. "" marks a destroyed key; a private key may be
    wrapped for `split`. `proposed` replaces `split` once its holders have shown their shares.
    """

    generations: dict[str, str]
    split: Split | None
    proposed: Split | None

    def __init__(self, trust: Path, tenant: str) -> None:
        if not NAME.fullmatch(tenant):
            raise Refused("bad-request", f"invalid tenant name {tenant[:80]!a}")
        self.path, self.tenant = trust / "escrow" / f"{tenant}.json", tenant
        self._load()

    def public(self) -> str:
        """Return the newest public key, generating the first one if needed."""
        if not self.generations:
            with self._changing():
                if not self.generations:  # a backup may have made the first key meanwhile
                    self._add_key(None)
        return list(self.generations)[-1]

    def rotate(self) -> str:
        """Generate a key and return its public half. Older keys still unwrap what was wrapped with them."""
        with self._changing():
            self._add_key(None if self.shares_lost else self.split)
        return self.public()

    def older(self) -> list[str]:
        """Return the public keys that `retire` would destroy."""
        return [public for public, private in list(self.generations.items())[:-1] if private]

    def retire(self) -> None:
        """Destroy all keys but the newest, and but any that was made since this object read the file."""
        older = self.older()
        with self._changing():
            self.generations |= dict.fromkeys(older, "")

    def release(
        self, shards: Sequence[Shard | SnapshotKey], terms: Terms, known: dict[int, bytes] | None = None
    ) -> str:
        """Return the shards' data keys, wrapped for `terms.offer`, as `Release.wrapped_keys`.

        `known` keeps the keys by rank, for further releases of the same checkpoint to the same tenant.
        """
        known = {} if known is None else known
        known |= {shard.rank: self._data_key(shard) for shard in shards if shard.rank not in known}
        return keys.wrap(terms.offer, b"".join(known[s.rank] for s in shards), keys.key_purpose(terms))

    def private_key(self, public: str, name: str) -> X25519PrivateKey:
        """Return the key that `name`, a checkpoint or a snapshot, needs."""
        if public not in self.generations:
            text = f"{name} uses escrow key {public[:16]}, which is not in {self.path}"
            raise Refused(
                "no-key",
                f"foreign key: {text}; use the home that started its checkpoints, or its newest backup",
            )
        if not (stored := self.generations[public]):
            raise Refused("no-key", f"stale key: {name} uses escrow key {public[:16]}, which was retired")
        if not _is_wrapped(stored):
            return _key(stored)
        if (opener := self._opener()) is None:
            raise Refused("key-locked", self.why_locked(public))
        try:
            key = _key(keys.unwrap(opener, stored, self._purpose(public)).hex())
            _check_pair(public, key)
        except (CheckpointError, ValueError):
            text = f"key {public[:16]} in {self.path} is damaged: restore the file from a backup"
            raise Refused("no-key", text) from None
        return key

    def _data_key(self, shard: Shard | SnapshotKey) -> bytes:
        order, name = shard.order, shard.checkpoint
        if order.tenant != self.tenant:
            raise Refused(
                "no-key", f"foreign key: {name} belongs to tenant {order.tenant}, not {self.tenant}"
            )
        try:
            return keys.unwrap(
                self.private_key(order.escrow, name), shard.wrapped_key, keys.key_purpose(shard)
            )
        except CheckpointError as error:
            raise Refused("no-key", f"{name}, rank {shard.rank}: {error}") from None

    # ----------------------------------------------------------------------------------------------
    # Split among people

    @property
    def is_locked(self) -> bool:
        """Whether a key waits for people's shares."""
        return self.split is not None and self._opener() is None

    @property
    def shares_lost(self) -> bool:
        """Whether the split was given up, and holds only for older keys."""
        return self.split is not None and not _is_wrapped(list(self.generations.values())[-1])

    def why_locked(self, public: str) -> str:
        """Return who has to do what before this key can be used; "" if it waits for nobody."""
        if not (self.is_locked and _is_wrapped(self.generations.get(public, ""))):
            return ""
        return (
            f"the escrow key of tenant {self.tenant} is locked: {self.split} must each run"
            f" `gridctl keys unlock {self.tenant}`"
        )

    def propose(self, split: Split) -> None:
        """Record a split. No key depends on it until `unlock` has been given its key."""
        self.public()
        with self._changing():
            self._in_clear()
            self.proposed = split

    def unlock(self, key: X25519PrivateKey) -> None:
        """Keep the key of `split` in memory, or put `proposed` in force with its key."""
        public = keys.public_key_hex(key)
        if self.split and self.split.public == public:  # writes nothing: the disk may be full
            _UNLOCKED[self.path] = {public: key}
            return
        with self._changing():
            if not (self.proposed and self.proposed.public == public):
                raise Refused("not-now", "the split has just changed: see `gridctl keys status`")
            clear = self._in_clear()
            _UNLOCKED.setdefault(self.path, {})[public] = key
            self.split, self.proposed = self.proposed, None
            self.generations |= {name: self._stored(_key(raw), self.split) for name, raw in clear.items()}
            self._in_clear()  # every key comes back, or the file stays as it is
        _UNLOCKED[self.path] = {public: key}

    def lock(self) -> None:
        """Forget what the shares yielded."""
        _UNLOCKED.pop(self.path, None)

    def merge(self, *, shares_lost: bool = False) -> None:
        """End the split. With `shares_lost`, locked keys stay as they are, and a new one is not split."""
        with self._changing():
            if not (shares_lost and self.is_locked):
                self.generations |= self._in_clear()
            elif not self.shares_lost:
                self._add_key(None)
            self.proposed = None
        self.lock()

    def _opener(self) -> X25519PrivateKey | None:
        return _UNLOCKED.get(self.path, {}).get(self.split.public) if self.split else None

    def _in_clear(self) -> dict[str, str]:
        alive = (public for public, stored in self.generations.items() if stored)
        return {public: self._stored(self.private_key(public, self.tenant), None) for public in alive}

    def _stored(self, key: X25519PrivateKey, split: Split | None) -> str:
        raw = key.private_bytes_raw()
        return keys.wrap(split.public, raw, self._purpose(keys.public_key_hex(key))) if split else raw.hex()

    def _purpose(self, public: str) -> str:
        return f"split {self.tenant} {public}"

    def _add_key(self, split: Split | None) -> None:
        key = X25519PrivateKey.generate()
        self.generations[keys.public_key_hex(key)] = self._stored(key, split)

    # ----------------------------------------------------------------------------------------------
    # The file

    def _load(self) -> None:
        try:
            found = msgspec.json.decode(self.path.read_bytes(), type=dict[str, object])
            file = msgspec.convert(found if "generations" in found else {"generations": found}, _SplitFile)
            for public, stored in file.generations.items():
                if stored and not (file.split and _is_wrapped(stored)):
                    _check_pair(public, _key(stored))
            if file.split and not file.generations:
                raise ValueError("it has a split, but no key")
        except FileNotFoundError:
            file = _SplitFile({})
        except (OSError, ValueError, msgspec.MsgspecError) as error:
            raise Refused("no-key", f"cannot read {self.path} ({error}): restore it from a backup") from None
        self.generations, self.split, self.proposed = file.generations, file.split, file.proposed

    @contextmanager
    def _changing(self) -> Iterator[None]:
        """Let the body change the file's present content: another process may have added a key."""
        try:
            with locked(self.path.parents[1]):
                self._load()
                yield
                split = self.split if any(map(_is_wrapped, self.generations.values())) else None
                file = _SplitFile(self.generations, split, self.proposed)
                make_folder(self.path.parent)
                # A crash may have left a draft with keys that are now to be destroyed or wrapped.
                for draft in self.path.parent.glob("*.part"):
                    draft.unlink()
                content = msgspec.json.encode(file if split or self.proposed else self.generations)
                write_file(self.path, content, 0o600)
        except OSError as error:
            raise Refused("no-key", f"cannot write {self.path}: {error.strerror}") from None
        finally:
            self._load()  # never hand out a key that is not on the disk


def tenants_with_keys(trust: Path) -> list[str]:
    """Return the tenants that have an escrow file."""
    return sorted(path.stem for path in trust.glob("escrow/*.json"))


def lock_all(trust: Path) -> None:
    """Forget what the shares of this home's tenants yielded."""
    for path in [path for path in _UNLOCKED if path.is_relative_to(trust)]:
        del _UNLOCKED[path]


def grant_export(
    trust: Path, checkpoint: Checkpoint, offer: str, urls: Mapping[str, str], who: str
) -> ExportGrant:
    """Release a checkpoint's data keys to the holder of the public key `offer`. Raises `Refused`."""
    terms = Terms(offer, EXPORTER, checkpoint.tenant, checkpoint.id, time.time() + _EXPORT_S, "not_attested")
    try:
        wrapped = Escrow(trust, checkpoint.tenant).release(checkpoint.shards, terms)
    except ValueError:
        raise Refused("bad-request", "the offer is not a public X25519 key in hexadecimal") from None
    release = Release(terms, wrapped, checkpoint.shard_locations(urls))
    return ExportGrant(release, (trust / "ca.crt").read_text(), who)


def _key(private: str) -> X25519PrivateKey:
    return X25519PrivateKey.from_private_bytes(bytes.fromhex(private))


def _is_wrapped(stored: str) -> bool:
    return len(stored) > 2 * keys.KEY_BYTES


def _check_pair(public: str, key: X25519PrivateKey) -> None:
    if keys.public_key_hex(key) != public:
        raise ValueError("a private key does not match its public key")
