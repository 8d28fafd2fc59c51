"""Where one has been, and how to get back there."""

from dataclasses import dataclass, field

#: A view, and what it was about.
Place = tuple[str, str]
_KEPT_MAX = 100
_SHOWN = 3


@dataclass
class Trail:
    """Like a browser's: going somewhere new forgets what was ahead."""

    at: Place
    _behind: list[Place] = field(default_factory=list)
    _ahead: list[Place] = field(default_factory=list)

    def go(self, place: Place) -> None:
        """On to another place."""
        if place != self.at:
            self._behind = [*self._behind, self.at][-_KEPT_MAX:]
            self._ahead, self.at = [], place

    def back(self) -> bool:
        """To the place before; False: there is none."""
        return self._step(self._behind, self._ahead)

    def forward(self) -> bool:
        """Back from where one went back; False: nowhere."""
        return self._step(self._ahead, self._behind)

    def toggle(self) -> bool:
        """To the place before, in such a way that doing it again leads here."""
        if not self._behind:
            return False
        self.go(self._behind[-1])
        return True

    def _step(self, there: list[Place], here: list[Place]) -> bool:
        if not there:
            return False
        here.append(self.at)
        self.at = there.pop()
        return True

    @property
    def crumbs(self) -> list[Place]:
        """The last few places, this one at the end."""
        return [*self._behind[1 - _SHOWN :], self.at]
