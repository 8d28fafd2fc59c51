"""Serve `gridctl keys`: split an escrow among people, and collect their shares in memory."""

from collections.abc import Callable

from gridagent.wire import DEFAULT_TENANT
from gridctl.control.checkpoints.key_audit import audit_key_change
from gridctl.control.checkpoints.rotation import existing_escrow
from gridctl.control.fleet.known import KnownFleet
from gridctl.control.fleet.tenants.tenancy import Tenancy
from gridctl.errors import Refused
from gridctl.model.security.keys import KeyRequest, KeyStatus, Split
from gridctl.runbook.engine import gates
from gridctl.trust import shares
from gridctl.trust.escrow import Escrow, lock_all, tenants_with_keys

#: How long a share waits for the others.
SHARE_S = 3600.0
_REHEARSAL = "rehearsal"


class Custody:
    """Lives as long as its controller leads. Its methods raise `Refused`."""

    def __init__(self, fleet: KnownFleet, tenancy: Tenancy, on_unlocked: Callable[[], None]) -> None:
        self._fleet, self._tenancy, self._on_unlocked = fleet, tenancy, on_unlocked
        self._given: dict[tuple[str, str], float] = {}  #: (tenant, share) -> when it is forgotten

    def statuses(self) -> list[KeyStatus]:
        """Return the state of each tenant's escrow."""
        return [
            self._status(name) for name in tenants_with_keys(self._fleet.home.trust) if name != _REHEARSAL
        ]

    def handle(self, verb: str, request: KeyRequest) -> KeyStatus:
        """Split, unlock, lock or merge. A freeze stops none of them: they touch no node."""
        self._fleet.refresh()
        self._fleet.checks.may_act()
        if verb != "unlock":
            gates.check_confirmed(request.tenant, request.gate)
        {"split": self._split, "unlock": self._unlock, "lock": self._lock, "merge": self._merge}[verb](
            request
        )
        return self._status(request.tenant)

    def forget_expired(self) -> None:
        """Drop the shares that have waited too long."""
        self._given = {
            given: until_s
            for given, until_s in self._given.items()
            if until_s > self._fleet.clock.monotonic_s()
        }

    def close(self) -> None:
        """Lock all: as a standby, this controller would not hear of a later `lock`."""
        self._given.clear()
        lock_all(self._fleet.home.trust)

    def _split(self, request: KeyRequest) -> None:
        fleet, tenant, split = self._fleet, request.tenant, request.split
        if split is None or tenant == _REHEARSAL:
            raise Refused("bad-request", "name the holders, and a tenant other than that of rehearsals")
        shares.check_terms(split.threshold, split.holders)
        defined = tenant == DEFAULT_TENANT or tenant in self._tenancy.tenants.by_name
        escrow = Escrow(fleet.home.trust, tenant) if defined else existing_escrow(fleet, tenant)
        _refuse_locked(escrow)
        self._audit("split", request, f"proposed: {split}", split=split.public)
        escrow.propose(split)
        self._forget(tenant)

    def _unlock(self, request: KeyRequest) -> None:
        escrow, share = self._split_escrow(request), shares.parse(request.share)
        splits = [split for split in (escrow.split, escrow.proposed) if split]
        split = next((split for split in splits if shares.holder_of(split, share)), None)
        if split is None:
            self._audit("share", request, "refused a share of another split", state="refused")
            wanted = " or ".join(f"{split.public[:8]} ({split})" for split in splits)
            raise Refused("no-key", f"this share is not of tenant {escrow.tenant}'s split {wanted}")
        if is_new := split is escrow.proposed:
            _refuse_locked(escrow)
        holder = shares.holder_of(split, share)
        self._audit("share", request, f"the share of {holder}", holder=holder, split=split.public)
        if not (is_new or escrow.is_locked):
            return  # a holder has checked their share
        self._given[escrow.tenant, share] = self._fleet.clock.monotonic_s() + SHARE_S
        if len(given := self._shares_of(escrow.tenant, split)) >= split.threshold:
            escrow.unlock(shares.combine(split, given.values()))
            self._forget(escrow.tenant)
            self._on_unlocked()
            text = f"unlocked with the shares of {', '.join(given)}"
            if is_new:
                text = f"now split {split}; {text}"
            self._audit("unlock", request, text, holders=list(given), split=split.public)

    def _lock(self, request: KeyRequest) -> None:
        escrow = self._split_escrow(request)
        if escrow.split is None:
            raise Refused("not-now", self._status(escrow.tenant).todo)
        escrow.lock()  # first: a full journal must not keep it open
        self._forget(escrow.tenant)
        self._audit("lock", request, "locked")

    def _merge(self, request: KeyRequest) -> None:
        escrow = self._split_escrow(request)
        if not request.shares_lost:
            _refuse_locked(escrow)
        text = "the shares are lost, so new keys are not split" if escrow.is_locked else "ending the split"
        self._audit("merge", request, text)
        escrow.merge(shares_lost=request.shares_lost)
        self._forget(escrow.tenant)
        # This record takes the file to the other controllers, before anybody discards a share.
        self._audit("merged", request, "the newest key needs no shares")
        self._on_unlocked()

    def _status(self, tenant: str) -> KeyStatus:
        try:
            escrow = Escrow(self._fleet.home.trust, tenant)
        except Refused as error:
            return KeyStatus(tenant=tenant, state="unreadable", todo=error.text)
        awaited = escrow.split if escrow.is_locked else escrow.proposed
        given, todo = list(self._shares_of(tenant, awaited)) if awaited else [], ""
        if awaited:
            if not escrow.is_locked:
                effect = "the proposed split is NOT in force"
            else:
                effect = f"no {'older ' if escrow.shares_lost else ''}checkpoint or snapshot can be restored"
            others = ", ".join(name for name in awaited.holders if name not in given)
            missing = awaited.threshold - len(given)
            todo = f"{effect}: {missing} of {others} must run `gridctl keys unlock {tenant}`"
        elif escrow.shares_lost:
            todo = f"the newest key is not split: split it again, or run `gridctl keys merge {tenant}`"
        return KeyStatus(
            tenant=tenant,
            state="whole" if escrow.split is None else "locked" if escrow.is_locked else "unlocked",
            key=next(reversed(escrow.generations), "")[:16],
            older=len(escrow.older()),
            split=str(escrow.split or ""),
            proposed=str(escrow.proposed or ""),
            given=given,
            todo=todo,
        )

    def _split_escrow(self, request: KeyRequest) -> Escrow:
        escrow = existing_escrow(self._fleet, request.tenant)
        if not (escrow.split or escrow.proposed):
            raise Refused("not-now", f"the key of tenant {escrow.tenant} is not split: `gridctl keys status`")
        return escrow

    def _shares_of(self, tenant: str, split: Split) -> dict[str, str]:
        self.forget_expired()
        given = (share for name, share in self._given if name == tenant)
        return {holder: share for share in given if (holder := shares.holder_of(split, share))}

    def _forget(self, tenant: str) -> None:
        self._given = {given: until_s for given, until_s in self._given.items() if given[0] != tenant}

    def _audit(self, what: str, request: KeyRequest, text: str, **more: object) -> None:
        audit_key_change(self._fleet.state, what, request.tenant, request.gate, text, **more)


def _refuse_locked(escrow: Escrow) -> None:
    for public in escrow.generations:
        if why := escrow.why_locked(public):
            raise Refused("key-locked", why)
