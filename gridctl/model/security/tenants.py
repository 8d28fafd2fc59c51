"""Tenants, from `tenants.toml`: whose jobs are theirs, and which nodes."""

import re
from collections.abc import Iterable, Iterator
from typing import Annotated

import msgspec

from gridagent.common.toml_hints import OR_COMMAS, OR_LIST
from gridagent.wire import DEFAULT_TENANT
from gridctl.model.cluster import hostlist
from gridctl.model.plans import Gate

#: The tenant of a process that cannot be attributed. It is no valid name, so it has no key and no people.
UNKNOWN = "?"
REHEARSAL = "rehearsal"
#: The fields of a `Tenant` that list what belongs to it.
KINDS = ("users", "accounts", "namespaces", "nodes", "racks")
LISTS = (*KINDS, "restores_from")
#: As for a certificate or an escrow key.
_NAME = re.compile(r"[A-Za-z0-9]([A-Za-z0-9._-]{0,61}[A-Za-z0-9])?")
_WORD = re.compile(r"[^\s,*?]([^,*?]{0,251}[^\s,*?])?")


class Tenant(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A `[[tenant]]` of tenants.toml."""

    name: str  #: the tenant's name
    users: Annotated[list[str], OR_COMMAS] = []  #: its Unix users: names or uids
    accounts: Annotated[list[str], OR_COMMAS] = []  #: its Slurm accounts
    namespaces: Annotated[list[str], OR_COMMAS] = []  #: its Kubernetes namespaces
    nodes: Annotated[str, OR_LIST] = ""  #: a hostlist of its nodes
    racks: Annotated[list[str], OR_COMMAS] = []  #: racks whose nodes are its own
    restores_from: Annotated[list[str], OR_COMMAS] = []  #: tenants whose checkpoints its jobs may load

    def __post_init__(self) -> None:
        for name in (self.name, *self.restores_from):
            if not _NAME.fullmatch(name):
                raise ValueError(
                    f"invalid tenant name {name[:80]!a}: use letters and digits, with . _ - only inside"
                )
        if self.name == REHEARSAL:
            raise ValueError(
                f"the tenant name {REHEARSAL} is reserved for `gridctl rehearse`: choose another"
            )
        for kind in KINDS:
            for word in self.members(kind):
                spaced = " " in word and kind != "racks"
                if spaced or not (_WORD.fullmatch(word) and word.isprintable()):
                    raise ValueError(f"invalid {kind[:-1]} {word[:80]!a}: list exact names, with commas")

    def members(self, kind: str) -> list[str]:
        """Return what it has of one of `LISTS`. Slurm ignores the case of accounts."""
        if kind == "nodes":
            return hostlist.expand(self.nodes)
        return [word.lower() if kind == "accounts" else word for word in getattr(self, kind)]


class TenantRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """POST /v1/tenants/VERB"""

    name: str
    gate: Gate | None = None  #: None: the request is only checked
    lists: dict[str, list[str]] = {}  #: by the names in `LISTS`
    drop: bool = False  #: take these away


class TenantRow(msgspec.Struct, frozen=True, kw_only=True):
    """A tenant as it is defined, and what it has now."""

    name: str
    users: list[str]
    accounts: list[str]
    namespaces: list[str]
    nodes: list[str]
    racks: list[str]
    restores_from: list[str]
    owns: list[str]  #: its nodes in the fleet, by name or by rack
    jobs: dict[str, str]  #: live job -> what its tenant follows from
    spares: int  #: parked ones that no tenant rule keeps from it
    warnings: list[str]

    @property
    def who(self) -> list[str]:
        named = [*(f"account {a}" for a in self.accounts), *(f"namespace {n}" for n in self.namespaces)]
        return self.users + named


class Tenants:
    """All tenants of a fleet; false if there are none."""

    def __init__(self, tenants: Iterable[Tenant] = ()) -> None:
        self.by_name = {tenant.name: tenant for tenant in tenants}
        self._owners = {
            kind: {word: name for name, tenant in self.by_name.items() for word in tenant.members(kind)}
            for kind in KINDS
        }

    def __bool__(self) -> bool:
        return bool(self.by_name)

    def lists(self, kind: str) -> bool:
        """Return whether any tenant has one of this kind."""
        return bool(self._owners[kind])

    def owner(self, kind: str, word: str) -> str:
        """Return the tenant that lists a user, an account and so on; "" if none does."""
        return self._owners[kind].get(word.lower() if kind == "accounts" else word, "")

    def of_node(self, name: str, rack: str) -> str:
        """Return the tenant that lists a node, or else its rack; "": it is shared."""
        return self.owner("nodes", name) or self.owner("racks", rack)

    def may_restore(self, tenant: str, owner: str) -> bool:
        """Return whether a tenant's jobs may load the checkpoints of `owner`."""
        return tenant == owner or (tenant in self.by_name and owner in self.by_name[tenant].restores_from)

    def of_user(self, uid: int, name: str) -> str:
        """Return the tenant that lists a uid, or else the user's name."""
        return self.owner("users", str(uid)) or self.owner("users", name) or DEFAULT_TENANT


def conflicts(tenants: Iterable[Tenant]) -> Iterator[tuple[int, str, str]]:
    """Yield the position, the field and a text for whatever an earlier tenant has too."""
    first: dict[tuple[str, str], tuple[int, str]] = {}
    for at, tenant in enumerate(tenants):
        if first.setdefault(("name", tenant.name), (at, ""))[0] != at:
            yield at, "name", f"tenant {tenant.name} is defined more than once"
        for kind in KINDS:
            for word in tenant.members(kind):
                if (other := first.setdefault((kind, word), (at, tenant.name))[1]) != tenant.name:
                    yield at, kind, f"{kind[:-1]} {word} cannot belong to both {other} and {tenant.name}"
