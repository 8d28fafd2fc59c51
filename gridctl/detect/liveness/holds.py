"""Who holds a node, so that nothing is decided about it: people at work, and reboots that they announced."""

from gridctl.rules.tables import Boot

#: What a note begins and ends, and what that means for decisions.
_HOLDING = {
    "drain": ("drain", "drained by a person"),
    "maintenance_begin": ("maintenance", "in maintenance"),
    "reboot": ("reboot", "a planned reboot"),
}
_RELEASING = {"undrain": "drain", "maintenance_end": "maintenance"}


class Holds(dict[str, str]):
    """Owner -> in words; each owner ends its own hold only."""

    def __init__(self, limits: Boot) -> None:
        super().__init__()
        self._limits = limits
        self._announced_unix_s = float("-inf")  #: the last planned reboot

    def noted(self, t_unix_s: float, action: str) -> bool:
        """Takes a note. True if it ends a hold: whoever ends one says that the node is sound."""
        if action in _HOLDING:
            owner, words = _HOLDING[action]
            self[owner] = words
            if owner == "reboot":
                self._announced_unix_s = t_unix_s
            return False
        return self.pop(_RELEASING.get(action, ""), None) is not None

    def booted(self) -> None:
        """The node has a new boot."""
        if self.pop("reboot", None):
            self["settling"] = "coming up after a planned reboot"

    def excuses(self, silent_s: float) -> bool:
        """Need nobody be told of so long a silence? People take their time; a reboot does not."""
        return bool(self.keys() - {"reboot", "settling"}) or (
            bool(self) and silent_s < self._limits.planned_s
        )

    def speaks(self, t_unix_s: float, boot_unix_s: float, *, trains: bool) -> None:
        """The node says something in a boot that began then: what came up has settled, and a reboot that
        was planned long ago and has not come does not excuse what is wrong now."""
        if trains or t_unix_s - boot_unix_s >= self._limits.grace_s:
            self.pop("settling", None)
        if "reboot" in self and t_unix_s - self._announced_unix_s >= self._limits.planned_s:
            del self["reboot"]
