"""Messages of the node test: a known matrix product, collectives with a partner, and a site's check."""

from typing import Annotated

import msgspec

from gridagent.wire.message import Count, Message
from gridagent.wire.runner import Rendezvous

#: With "0", the agent runs only the site's check.
BUILT_IN = "GRIDAGENT_NODE_TEST"
#: How a part of the test has ended. "error" may be the machine's or its set-up's; "skipped" says nothing.
PASSED, WRONG, ERROR, SKIPPED = "passed", "wrong", "error", "skipped"


class Listen(Message):
    """test.listen: reserve the port at which a partner meets this node. The reply is a `Rendezvous`."""

    test: str


class Run(Message):
    """test.run: test this node. The reply is a `NodeReport`."""

    test: str
    gpus: list[Count] = []  #: []: all that the agent sees, or else the CPU
    partner: Rendezvous | None = None  #: where the pair meets; None: only this node's devices take part
    hosts: bool = False  #: that is this node's port
    has_check: bool = True  #: false for a node that is only the partner, or has been checked
    wait_s: Annotated[float, msgspec.Meta(ge=1, le=1200)] = 120.0  #: for all of it


class End(Message):
    """test.end: stop waiting for the partner, which a job has needed. The test then gives way too."""

    test: str


class Part(Message):
    """The result of one part; of several devices, the worst."""

    state: str = SKIPPED
    why: str = ""
    took_s: float = 0.0  #: for one product or one all-reduce, at best


class NodeReport(Message):
    """What one run has found."""

    device: str = ""  #: the type, such as "cuda" or "cpu"
    product: Part = Part()
    collectives: Part = Part()
    check: Part = Part()
    gave_way: bool = False  #: a job has needed the node, so the partner's collectives say nothing either
