"""A run with quorum steps that an earlier agent recorded can still be replayed."""

from pathlib import Path

import msgspec
import torch

from gridagent.train.quorum import record
from gridagent.train.quorum.gradients import HostTensor, Shard, combine
from gridagent.train.quorum.messages import Contribution, Part

STORED = Path(__file__).parent / "d4f620e2/quorum-record"


def test_the_record_of_late_and_replaced_replicas_opens_whole():
    decisions = record.read(STORED)
    assert [decision.step for decision in decisions] == list(range(24))
    assert Part(2, 2, 8) in decisions[4].parts


def test_the_same_gradients_have_the_digest_that_they_had():
    """The stored run itself cannot be replayed here: its gradients depend on the kind of CPU."""
    given = []
    for part in record.read(STORED)[4].parts:
        values = torch.tensor([0.1, -7.3, 1e-9]) + len(given)
        gradients = [HostTensor.of(values), None, HostTensor.of(values.bfloat16())]
        shard = Shard(gradients, [HostTensor.of(torch.tensor(part.step))], b"fingerprint")
        given.append(Contribution(part, msgspec.msgpack.encode([shard])))
    assert combine(given)[1] == "3639721af126f8adf6672751f5381d8e"
