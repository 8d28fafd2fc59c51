"""Normalised text: pieces of whole lines, and lines that know where they came from."""

from collections.abc import Sequence
from dataclasses import dataclass, field

from gridagent.common.signals.lines import LINE_CHARS_MAX
from gridctl.diagnose.input.prefilter import form_of
from gridctl.diagnose.input.prefixes import NO_ORIGIN, Origin, origin_of

_FORMS_MAX = 1 << 17


@dataclass(slots=True, eq=False)
class Source:
    """One input, and what the readers understood of it."""

    name: str
    share: float  #: its part of the memory for all inputs
    unchecked_from: int = 0  #: the line from which unknown errors were too many to keep; 0 if none
    sampled_from: int = 0  #: the line from which only errors were kept; 0 if none
    all_understood: bool = False
    cut: set[int] = field(default_factory=set)  #: numbers of the lines that were too long to read
    #: by number, the lines that were taken to continue another
    joined: dict[int, str] = field(default_factory=dict)
    forms: set[str] = field(default_factory=set)  #: forms (see `prefilter`) of the lines that were understood

    def add(self, text: str) -> None:
        """Record that a line was understood, and with it those that differ only in their numbers."""
        if len(self.forms) < _FORMS_MAX:
            self.forms.add(form_of(text[:LINE_CHARS_MAX]))


class Line(str):
    """A line without its prefixes. String methods return a plain `str`, so keep the line for its fields."""

    __slots__ = ("number", "origin", "source")

    number: int  #: in its file, from 1; 0 for a line from a JSON record
    origin: Origin
    source: Source

    @classmethod
    def of(cls, text: str, number: int, origin: Origin, source: Source) -> "Line":
        """Return a line, cut to `LINE_CHARS_MAX`."""
        line = cls(text[:LINE_CHARS_MAX])
        line.number, line.origin, line.source = number, origin, source
        return line

    @property
    def host(self) -> str:
        """The host that a prefix or banner names, or ""."""
        return self.origin.host


class Piece(str):
    """Consecutive lines without their prefixes. Prefixes are parsed only for the lines that are asked for."""

    numbers: Sequence[int]  #: of each line in its file
    source: Source
    is_whole: bool  #: whether the input has no other piece
    raw: str = ""  #: the same lines with their prefixes; "" if they have none
    banners: Sequence[str] = ()  #: for each line, the host of the banner above it

    def lines(self, indexes: Sequence[int] | None = None) -> list[Line]:
        """Return the lines at these indexes, or all."""
        texts = self.split("\n")
        if indexes is None:
            indexes = range(len(texts) - (not texts[-1]))
        if not self.raw and not self.banners:
            return [Line.of(texts[at], self.numbers[at], NO_ORIGIN, self.source) for at in indexes]
        raw = self.raw.split("\n") if self.raw else texts
        return [
            Line.of(
                texts[at],
                self.numbers[at],
                origin_of(raw[at][: len(raw[at]) - len(texts[at])], self.banners[at] if self.banners else ""),
                self.source,
            )
            for at in indexes
        ]
