"""The navigation history."""

from dataclasses import dataclass, field

#: A view's name and its subject.
Place = tuple[str, str]
_KEPT_MAX = 100
_SHOWN = 3


@dataclass
class Trail:
    """A history like a browser's: going somewhere new discards the forward entries."""

    at: Place
    _behind: list[Place] = field(default_factory=list)
    _ahead: list[Place] = field(default_factory=list)

    def go(self, place: Place) -> None:
        """Go to a new place."""
        if place != self.at:
            self._behind = [*self._behind, self.at][-_KEPT_MAX:]
            self._ahead, self.at = [], place

    def back(self) -> bool:
        """Go back. Return whether there was a place to go to."""
        return self._step(self._behind, self._ahead)

    def forward(self) -> bool:
        """Go forward. Return whether there was a place to go to."""
        return self._step(self._ahead, self._behind)

    def toggle(self) -> bool:
        """Go to the previous place, such that toggling again returns here."""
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
        """Return the last few places, ending with the current one."""
        return [*self._behind[1 - _SHOWN :], self.at]
