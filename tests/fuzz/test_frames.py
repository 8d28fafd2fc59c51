"""What other processes send: the node's socket, its stream, handover messages and transport frames."""

import socket
from contextlib import closing, contextmanager, suppress
from typing import get_type_hints

import msgspec
from hypothesis import strategies as st

from gridagent import wire
from gridagent.common.local.framing import Unframer, WireError, frame
from gridagent.train.handover import messages
from gridagent.train.transport import partial
from gridagent.train.transport.encrypted import ChannelError, EncryptedSocket
from gridagent.wire.batches import Packer, Unpacker
from gridagent.wire.runner import RunnerStatus
from support.fuzzing import VALUES, altered, fuzz, mutations

RUNNER = RunnerStatus(job="llm", world_size=8, state="running", rank=3, missing={"n2": 1.7e9})
MESSAGES = (
    wire.Hello(role="rank", session="a1", pid=7, job="llm", rank=3, facts={"torch": "2.9"}, gpus=[3]),
    wire.Hello(role="runner", session="b2", pid=8, runner=RUNNER),
    wire.Progress(job="llm", rank=3, epoch=1, entries=[wire.StepEntry(41, 1.7e9, 0.5, 2.25)]),
    wire.Phase(handover="h1", phase="ready", t_unix_s=1.7e9, detail={"bytes": [1, 2]}),
    wire.Reply(id=1, ok=True, value={"digests": {"model": b"\x00\xff"}}),
    wire.Ask(id=2, kind="shelf", args={"series": "0123abcd"}),
    wire.Farewell(reason="finished", step=42),
    wire.Command(id=3, kind="probe"),
    wire.Answer(id=2, ok=False, error="no such series"),
)
HANDOVER = [
    {"type": name} | {field: example[kind] for field, kind in get_type_hints(message).items()}
    for example in [{int: 7, str: "n1/3", tuple[str, ...]: ["a", "b"], messages.Owners: {"3": "n2/0"}}]
    for name, message in messages._KINDS.items()
]


def damaged(samples, codec=msgspec.msgpack):
    """Samples with damaged bytes, or well-formed with wrong contents."""
    encoded = [codec.encode(sample) for sample in samples]
    documents = st.sampled_from([codec.decode(one) for one in encoded])
    return mutations(encoded) | documents.flatmap(altered).map(codec.encode)


def sample(seq, temp_c):
    v = {"device": "gpu:0", "v": {"temp_c": temp_c, "ecc": 0}}
    return wire.StreamRecord(seq=seq, boot="b", t_unix_s=1.7e9 + seq, node="n1", kind="sample", v=v)


def batches():
    packer = Packer()
    for seq in (1, 2, 3):
        packer.add(sample(seq, 60 + seq))
        rank = wire.RankStatus(
            job="llm", rank=0, world_size=1, session="a1", pid=7, epoch=0, step=seq, connected=True
        )
        required = {f.name: f.type() for f in msgspec.structs.fields(wire.NodeStatus) if f.required}
        yield packer.line(seq, wire.NodeStatus(**required | {"ranks": [rank], "runners": [RUNNER]}))


BATCHES = list(batches())


@fuzz(damaged(MESSAGES), st.booleans(), st.integers(0, 60))
def test_a_frame_is_refused_or_decodes_alike_in_pieces_and_after_encoding(body, at_agent, cut):
    framed, reader = len(body).to_bytes(4) + body, Unframer(at_agent=at_agent)
    try:
        (message,) = reader.feed(framed[:cut]) + reader.feed(framed[cut:])
    except WireError:
        return
    (again,) = Unframer(at_agent=at_agent).feed(frame(message))
    assert repr(again) == repr(message)  # which holds for NaN too


@fuzz(mutations([b"".join(map(frame, MESSAGES[:7]))]))
def test_a_damaged_stream_of_frames_is_refused_or_awaited(stream):
    with suppress(WireError):
        Unframer(at_agent=True).feed(stream)


@fuzz(st.lists(damaged(map(msgspec.json.decode, BATCHES), msgspec.json), max_size=3), st.booleans())
def test_batches_are_refused_or_unpacked(lines, shed):
    for before in ([], BATCHES):
        unpacker = Unpacker("n1")
        with suppress(msgspec.DecodeError, UnicodeDecodeError, RecursionError):
            for line in (*before, *lines, *BATCHES):
                unpacker.unpack(line, shed=shed)


@fuzz(st.lists(VALUES, min_size=1, max_size=5))
def test_any_readings_survive_packing(readings):
    records, packer = [sample(seq, value) for seq, value in enumerate(readings, 1)], Packer()
    for record in records:
        packer.add(record)
    unpacked = Unpacker("n1").unpack(packer.line(0.0)).records
    assert unpacked == msgspec.json.decode(msgspec.json.encode(records), type=list[wire.StreamRecord])


@fuzz(st.sampled_from(HANDOVER).flatmap(lambda message: st.just(message) | altered(message)))
def test_a_handover_message_is_refused_or_written_back_unchanged(document):
    try:
        message = messages.from_wire(document)
    except messages.TransactionError:
        assert document not in HANDOVER
    else:
        assert messages.to_wire(message) == document


@contextmanager
def channel():
    """Yield an encrypted end, and the plain socket of its peer."""
    ours, theirs = socket.socketpair()
    with closing(ours), closing(theirs):
        yield EncryptedSocket(ours, b"k" * 39, b"k" * 39, "h1"), theirs


def encrypted(*plains):
    with channel() as (end, peer):
        return peer.recv(sum(end.send(plain) for plain in plains), socket.MSG_WAITALL)


PLAINS = (b"first", b"", b"third" * 9)


@fuzz(mutations([encrypted(*PLAINS)]), st.booleans())
def test_a_damaged_channel_yields_only_what_was_sent(stream, blocks):
    received = []
    with channel() as (end, peer):
        peer.sendall(stream[:30_000])
        peer.shutdown(socket.SHUT_WR)
        with suppress(ChannelError):
            while True:
                received.extend([end.receive()] if blocks else end.receive_ready())
    assert received == list(PLAINS[: len(received)])


HEAD = {"kind": "buddy", "step": 4, "sums": {"w": "ab"}, "manifest": [["w", "model", "float32", [2, 3], 24]]}


@fuzz(damaged([HEAD]))
def test_a_peers_value_or_header_is_refused_or_read(plain):
    with channel() as (end, peer):
        peer.sendall(encrypted(*[plain[:30_000]] * 2))
        with suppress(ChannelError):
            end.receive_value(dict)
        with suppress(partial.TransferError):
            partial.receive(end)
