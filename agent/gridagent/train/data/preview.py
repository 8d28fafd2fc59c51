"""Before the pause, bring a spare's loaders to the rank's position and verify that they read the same data.

A loader without a `state_dict` skips ahead, repeatedly until it catches up with the training. One with a
`state_dict` gets a probe: an earlier state from the rank, with the digest of the batch that followed.
"""

import time
from collections.abc import Callable

import msgspec

from gridagent import wire
from gridagent.train.data.feeds import Feeds
from gridagent.train.step.buddy import Packed, Probe, read_loaders
from gridagent.train.transport.encrypted import EncryptedSocket

#: Catching up ends once a round takes less than this, which is about what is left for the pause.
_CAUGHT_UP_S = 0.1
_ROUNDS_MAX = 6
#: Long, because the requester has its own deadline.
SKIP_S = 3600.0


class Preview(msgspec.Struct, frozen=True):
    """The source's loader positions and probes, by loader name."""

    positions: dict[str, Packed] = {}
    probes: dict[str, Probe] = {}
    last: bool = False  #: the job is stalled, so its loaders do not advance


class _Answer(msgspec.Struct, frozen=True):
    found: wire.Joined
    again: bool


def rank_preview(feeds: Feeds) -> Preview:
    """Return the preview of a running rank. Safe in any thread."""
    return Preview(read_loaders(dict(feeds.replayed())), dict(feeds.probes))


def offer(channel: EncryptedSocket, feeds: Feeds, preview: Callable[[], Preview]) -> list[str]:
    """Run the source's side. Return new differences, which the next plan lists. Raises `ChannelError`."""
    channel.settimeout(SKIP_S)
    while True:
        channel.send(msgspec.msgpack.encode(preview()))
        answer = msgspec.msgpack.decode(channel.receive(), type=_Answer)
        if not answer.again:
            new = [text for text in answer.found.differs if text not in feeds.known_to_differ]
            feeds.known_to_differ.update(dict.fromkeys(new))
            return new


def follow(channel: EncryptedSocket, check: Callable[[Preview], wire.Joined]) -> wire.Joined:
    """Run the spare's side, and return the last result of `check`. Raises `ChannelError`."""
    channel.settimeout(SKIP_S)
    rounds = 0
    while True:
        preview = msgspec.msgpack.decode(channel.receive(), type=Preview)
        began_s, rounds = time.monotonic(), rounds + 1
        found = check(preview)
        behind = bool(preview.positions) and time.monotonic() - began_s > _CAUGHT_UP_S
        again = behind and rounds < _ROUNDS_MAX and not (preview.last or found.differs)
        channel.send(msgspec.msgpack.encode(_Answer(found, again)))
        if not again:
            return found
