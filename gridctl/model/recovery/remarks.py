"""What is wrong with a job's result, although nothing has stopped the job, and the words for that."""

from collections.abc import Sequence

import msgspec


class Remarks(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The remarks on one job."""

    doubts: list[str] = []  #: why it may differ from a job that was never interrupted, the oldest first
    diverged: str = ""  #: which of its weights is NaN, and since when

    def __bool__(self) -> bool:
        return bool(self.doubts or self.diverged)

    @property
    def lines(self) -> list[str]:
        """One for each remark."""
        diverged = [f"diverged: {self.diverged}"] if self.diverged else []
        return diverged + [doubt_text([doubt]) for doubt in self.doubts]

    @property
    def text(self) -> str:
        """All in one line, which names only the first doubt; "" if there is nothing to say."""
        return "; ".join(filter(None, (self.diverged and self.lines[0], doubt_text(self.doubts))))

    def facts(self) -> list[tuple[str, str]]:
        """Return a label and a text for each remark."""
        return [("result", line) for line in self.lines]


def doubt_text(doubts: Sequence[str]) -> str:
    """Return "not bit-identical" with the first cause; "" without one."""
    more = f" (and {len(doubts) - 1} more)" if len(doubts) > 1 else ""
    return f"not bit-identical: {doubts[0]}{more}" if doubts else ""
