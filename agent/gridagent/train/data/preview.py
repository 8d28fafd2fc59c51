"""Before the pause, bring a spare's loaders to the rank's position and verify that they read the same data.

A loader without a `state_dict` skips ahead, repeatedly until it catches up with the training. One with a
`state_dict` gets a probe: an earlier state from the rank, with the digest of the batch that followed.
"""

import time
from collections.abc import Callable

import msgspec

from gridagent import wire
from gridagent.train.data.feeds import Feeds
from gridagent.train.rank.runtime import Runtime
from gridagent.train.rank.saved_objects import Packed, Probe, read_loaders
from gridagent.train.transport.encrypted import EncryptedSocket
from gridagent.train.variables.variables import Sent

#: Catching up ends once a round takes less than this, which is about what is left for the pause.
_CAUGHT_UP_S = 0.1
_ROUNDS_MAX = 6
#: Long, because the requester has its own deadline.
SKIP_S = 3600.0


class Preview(msgspec.Struct, frozen=True):
    """The source's loader positions and probes, by loader name."""

    positions: dict[str, Packed] = {}
    probes: dict[str, Probe] = {}
    variables: Sent | None = None  #: only once the batches have differed without them


class _Answer(msgspec.Struct, frozen=True):
    found: wire.Joined
    again: bool


def rank_preview(runtime: Runtime, feeds: Feeds, *, with_variables: bool) -> Preview:
    """Return the preview of a running rank. For any thread but the training thread."""

    def read() -> Preview:
        variables = runtime.state.variables
        sent = variables.send(variables.capture(whole=True)) if with_variables else None
        return Preview(read_loaders(dict(feeds.replayed())), dict(feeds.probes), variables=sent)

    return runtime.at_boundary(read, SKIP_S) if with_variables else read()


def offer(channel: EncryptedSocket, feeds: Feeds, preview: Callable[[bool], Preview]) -> list[str]:
    """Run the source's side. Return new differences, which the next plan lists. Raises `ChannelError`.

    `preview` is told whether to include the script's variables, on which a data set may depend.
    """
    channel.settimeout(SKIP_S)
    with_variables = False
    while True:
        channel.send(msgspec.msgpack.encode(preview(with_variables)))
        answer = msgspec.msgpack.decode(channel.receive(), type=_Answer)
        with_variables |= bool(answer.found.differs)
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
        again = behind and rounds < _ROUNDS_MAX and not found.differs
        again |= bool(found.differs) and preview.variables is None
        channel.send(msgspec.msgpack.encode(_Answer(found, again)))
        if not again:
            return found
