"""Choose which of a rank's slots its agent sends to the node's buddy. See `node/ops/slot_sender.py`.

The rank sends nothing and waits for nothing. It only writes a few numbers into the header of its slots.
"""

import hashlib
import math

from gridagent.common.local.slot_memory import Header, SendingCost, SendingOrder
from gridagent.train.slots.slot_ring import SlotLayout

#: Up to this size, a slot without its doubled entries counts as a record, and each one is sent.
_RECORD_BYTES_MAX = 4 << 20
#: The agent may not see slots that follow each other more closely before they are overwritten.
_APART_S_MIN = 0.05
#: Anything larger may keep the link busy for this share of the time. The job's collectives need it too.
_LINK_SHARE = 0.1
#: Without an idle core, sending it may take this part of what the budget gives to slots.
_BUDGET_PART = 1 / 3


class Sending:
    """A rank's wishes for the copies of its slots, and what all ranks have agreed on."""

    def __init__(self) -> None:
        self._node = ""  #: "": the rank's node has no buddy
        self._has_room = True  #: for a second stripe
        self._steps = 0  #: between two slots that are sent; 0: none is
        self._slot_steps = 0
        self._slots: tuple[Header, SlotLayout] | None = None

    @property
    def node_number(self) -> int:
        """Equal for the ranks of one node; 0: no stripe should have a second holder."""
        if not (self._node and self._has_room):
            return 0
        return int.from_bytes(hashlib.sha256(self._node.encode()).digest()[:7]) + 1

    @property
    def cost_s(self) -> float:
        """The agents' processor time for each slot that the rank takes."""
        return self._cost().processor_s * self._slot_steps / self._steps if self._steps else 0.0

    def set_node(self, node: str) -> None:
        """Name the rank's node, or "" if that has no buddy."""
        self._node = node

    def gives_up_second_stripe(self, layout: SlotLayout) -> bool:
        """Note that this layout does not fit into memory. Return whether the next will be smaller."""
        self._has_room = False
        return any(layout.common.doubled_bytes)

    def attach(self, header: Header, layout: SlotLayout) -> None:
        """Give new slots the present order."""
        self._slots = (header, layout)
        self._write_order()

    def detach(self) -> None:
        """Let go of the slots' memory."""
        self._slots = None

    def wanted_steps(self, share: float, step_s: float, snapshot_steps: int, *, has_idle_core: bool) -> int:
        """Return the fewest steps between sent slots; 0: it has no buddy, or snapshots are as frequent.

        `share` of the training time is what slots may take.
        """
        if not self._node:
            return 0
        if (slots := self._slots) is None or not step_s:
            return max(1, self._steps)
        cost = self._cost()
        if _is_record(slots[1]):  # its `cost_s` counts as the slot's own
            apart_s = max(cost.link_s, _APART_S_MIN)
        else:
            paid_s = 0.0 if has_idle_core else cost.processor_s / (_BUDGET_PART * share)
            apart_s = max(cost.link_s / _LINK_SHARE, paid_s)
        steps = max(1, math.ceil(apart_s / step_s))
        if 0 < snapshot_steps <= steps:
            return 0
        is_close = max(self._slot_steps, self._steps / 2) < steps <= self._steps
        return self._steps if is_close else steps

    def follow_agreement(self, steps: int, slot_steps: int) -> None:
        """Have slots sent that lie at least so many steps apart, or none. All ranks pass the same."""
        self._steps = math.ceil(steps / slot_steps) * slot_steps if slot_steps else 0
        self._slot_steps = slot_steps
        self._write_order()

    def _write_order(self) -> None:
        if (slots := self._slots) is not None:
            header, layout = slots
            is_rare = self._steps > self._slot_steps
            header.order = SendingOrder(*layout.common.doubled_bytes, is_rare, self._steps)

    def _cost(self) -> SendingCost:
        slots = self._slots
        return slots[0].sending_cost if slots else SendingCost(0.0, 0.0)


def _is_record(layout: SlotLayout) -> bool:
    _, doubled_bytes = layout.common.doubled_bytes
    return layout.slot_bytes - doubled_bytes <= _RECORD_BYTES_MAX
