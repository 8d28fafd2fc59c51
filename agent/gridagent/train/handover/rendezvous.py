"""The next generation's store: the coordinator hosts it, a nonce identifies it, and members check in."""

import os
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from torch.distributed import Store, TCPStore

from gridagent import wire
from gridagent.train.collectives.inner import node_address
from gridagent.train.collectives.keyed_store import serve_store
from gridagent.train.collectives.tally import poll_interval_s
from gridagent.train.errors import HandoverError

_NONCE = "gridctl/nonce"
_HERE = "broadcast"  # with any other word, members of 0.4.0 would gather in another way
_COLLECTOR_POLL_S = 0.002
_KEYS_PER_POLL = 64


def host_store() -> tuple[TCPStore, wire.ChairOffer]:
    """Host a store on a port that the kernel chooses. It closes with its last reference."""
    store = serve_store(node_address())
    nonce = os.urandom(16).hex()
    store.set(_NONCE, nonce)
    return store, wire.ChairOffer(
        store_host=node_address(),
        store_port=store.port,
        nonce=nonce,
        takes_timings=True,
        extends=True,
        collects=True,
    )


def connect_store(offer: wire.ChairOffer) -> TCPStore:
    """Connect to the store. Raises `HandoverError` if another server answers, `RuntimeError` if none does."""
    store = TCPStore(offer.store_host, offer.store_port, is_master=False, wait_for_workers=False)
    if store.get(_NONCE) != offer.nonce.encode():
        raise HandoverError(
            f"the store at {offer.store_host}:{offer.store_port} does not belong to this handover"
        )
    return store


@dataclass(frozen=True, slots=True)
class Rendezvous:
    """Lets the members of a handover agree on a value through the next generation's store.

    Each member sets a key. The coordinator reads the keys and publishes a result, for which the others wait.
    Waiting raises `HandoverError` as soon as `abort_reason` returns a reason, and `RuntimeError` if the store
    is gone.
    """

    store: Store
    ranks: int  #: the job's number of ranks
    collects: bool  #: this process is the coordinator, and reads all keys
    abort_reason: Callable[[], str]

    def agree(self, topic: str, keys: Iterable[str], conclude: Callable[[list[bytes]], str]) -> str:
        """Return what the coordinator concludes from the values of its `keys`, once all are set."""
        result_key = f"agreed/{topic}"
        if not self.collects:
            self._await([result_key], poll_interval_s(self.ranks))
            return self.store.get(result_key).decode()
        wanted = list(keys)
        for start in range(0, len(wanted), _KEYS_PER_POLL):
            self._await(wanted[start : start + _KEYS_PER_POLL], _COLLECTOR_POLL_S)
        result = conclude(self.store.multi_get(wanted))
        self.store.set(result_key, result)
        return result

    def check_in(self, me: str, parties: Iterable[str]) -> None:
        """Wait for all `parties`, because building groups cannot be cancelled once it has begun."""
        self.store.set(f"here/{me}", _HERE)
        self.agree("here", (f"here/{party}" for party in parties), lambda _: _HERE)

    def _await(self, keys: list[str], poll_s: float) -> None:
        began_s = time.monotonic()
        while not self.store.check(keys):
            if why := self.abort_reason():
                raise HandoverError(why)
            # Most waits are short, and ranks may be blocked.
            time.sleep(min(poll_s, max(poll_s / 10, (time.monotonic() - began_s) / 4)))
