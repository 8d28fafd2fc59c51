"""The result of a node test."""

import msgspec

from gridctl.model.plans import Gate

#: "unknown": a part could not run, or it is not known which node of a pair is at fault.
PASSED, FAILED, SLOW, UNKNOWN = "passed", "failed", "slow", "unknown"


class NodeResult(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What a test has found of one node."""

    node: str
    verdict: str
    why: str
    t_unix_s: float = 0.0
    boot_id: str = ""
    is_shared: bool = False  #: all nodes of the test have failed the site's check

    @property
    def text(self) -> str:
        """Such as "n2 has failed its test: cuda:3 computed a wrong matrix product"."""
        what = {PASSED: "has passed its test", FAILED: "has failed its test", SLOW: "is slow"}
        return f"{self.node} {what.get(self.verdict, 'could not be tested fully')}: {self.why}"


class NodeTestRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """POST /v1/test-nodes."""

    nodes: str  #: names or a hostlist
    gate: Gate
