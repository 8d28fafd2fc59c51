"""What the script has done with its loader since the last step, for an absent rank's loader to follow."""

from typing import Literal

#: `restart`: a pass began before the last one had ended. `skip`: no attempt got the batch.
Move = Literal["restart", "skip", "use"]


class FetchLog:
    """The moves of one step."""

    def __init__(self) -> None:
        self._moves: list[Move] = []
        self._followed = 0

    @property
    def has_batch(self) -> bool:
        """Whether an attempt got a batch that `follow` has not reached."""
        return "use" in self._moves[self._followed :]

    @property
    def is_followed(self) -> bool:
        """Whether `follow` has reached a batch of this step."""
        return self._followed > 0

    def restarted(self) -> None:
        """Note that the script has left a pass early, and begun the next."""
        self._moves.append("restart")

    def fetched(self, *, in_attempt: bool) -> None:
        """Note a batch. Outside an attempt the script may still skip it."""
        self._moves.append("use" if in_attempt else "skip")

    def attempted(self) -> None:
        """Note that an attempt begins, with the batch that was just fetched, if any."""
        if self._moves[-1:] == ["skip"]:
            self._moves[-1] = "use"

    def follow(self) -> list[Move]:
        """Return the moves up to and including the next used batch; none if the last one is used again."""
        if not self.has_batch:
            return [] if self.is_followed else ["use"]  # the script reads its loader by itself
        start, self._followed = self._followed, self._moves.index("use", self._followed) + 1
        return self._moves[start : self._followed]

    def clear(self) -> None:
        """Begin the next step."""
        self._moves, self._followed = [], 0
