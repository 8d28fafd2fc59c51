"""Tell a driver that cannot start for the node's set-up from a GPU that has failed.

The driver logs the reason before `RmInitAdapter failed`. The reason holds until the GPUs give values: for
example, firmware that the initramfs lacks is found once the root file system is mounted.
"""

import re
from collections.abc import Collection, Iterator

from gridagent.common.signals.lines import unwrap
from gridctl.detect.hardware.gpu import Cleared
from gridctl.model.health.findings import Finding, raw_lines
from gridctl.rules.classify import by_rule
from gridctl.rules.driver_setup import CANNOT_START, EXPLAINED
from gridctl.rules.hardware import hardware

_MESSAGES = {rule: re.compile(f"^ *{pattern}", re.MULTILINE) for rule, pattern in CANNOT_START.items()}
_PCI = re.compile(r"\b[0-9a-f]{4}:[0-9a-f]{2}:[0-9a-f]{2}\.[0-7]")
_ADDRESSES_MAX = 256


class DriverSetup:
    """What one node's kernel log says against its driver's set-up."""

    def __init__(self, node: str) -> None:
        self._node = node
        self._found: Finding | None = None
        self._addresses: set[str] = set()  #: of the GPUs that could not start
        self._is_new = False  #: logged since the last `expire`

    def feed(self, t_unix_s: float, line: str) -> Iterator[Finding]:
        """Process one kernel line."""
        if "NVRM: " not in line or "NVRM: Xid" in line or not (record := unwrap(line)).kernel:
            return
        for rule in (rule for rule, pattern in _MESSAGES.items() if pattern.search(record.message)):
            meaning = by_rule(hardware().rules[rule])
            self._note(_PCI.findall(record.message))
            self._found = Finding(
                t_unix_s=t_unix_s,
                node=self._node,
                device="node",
                kind=meaning.kind,
                severity=meaning.severity,
                action=meaning.action,
                when=meaning.when,
                why=[meaning.meaning],
                raw=raw_lines([line]),
                rule=rule,
                layer="kernel.setup",
                fault=meaning.fault,
            )
            yield self._found

    def explain(self, found: Finding) -> str:
        """Return the rule of the set-up that explains a finding, and remember its GPU; "" if none does."""
        if self._found is None or not found.rule.startswith(EXPLAINED):
            return ""
        self._note([found.pci] if found.pci else [])
        return self._found.rule

    def expire(self, answering: Collection[str]) -> Iterator[Cleared]:
        """End the finding if its GPUs are among these addresses, and the driver has stopped complaining."""
        if self._found and not self._is_new and answering and self._addresses.issubset(answering):
            yield Cleared(self._found.kind, self._found.device, self._found.layer)
            self._found, self._addresses = None, set()
        self._is_new = False

    def _note(self, addresses: list[str]) -> None:
        self._is_new = True
        self._addresses.update(addresses[: _ADDRESSES_MAX - len(self._addresses)])
