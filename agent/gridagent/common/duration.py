"""Parse durations as people type them: 90s, 1h30m, 2 days, and Slurm's 00:30:00 and 1-12:00:00."""

import re
from fractions import Fraction

_WORDS = {
    Fraction(1, 1_000_000): "us µs μs",
    Fraction(1, 1000): "ms msec",
    Fraction(1): "s sec secs second seconds",
    Fraction(60): "m min mins minute minutes",
    Fraction(3600): "h hr hrs hour hours",
    Fraction(86400): "d day days",
    Fraction(604800): "w week weeks",
}
UNITS_S = {word: unit_s for unit_s, words in _WORDS.items() for word in words.split()}
EXAMPLES = "90s, 5m, 1h30m, 2d, 00:30:00, 1-12:00:00"

_CHARS_MAX = 64
_NUMBER = r"(?:[0-9]{1,9}(?:\.[0-9]+)?|\.[0-9]+)"
_PART = re.compile(rf"({_NUMBER})\s*([a-zµμ]+)\s*")
_CLOCK = re.compile(r"([0-9]{1,6}):([0-5][0-9]):([0-5][0-9])")
_WITH_DAYS = re.compile(r"([0-9]{1,4})-([01]?[0-9]|2[0-3])(?::([0-5][0-9])(?::([0-5][0-9]))?)?")


def parse_s(text: str, bare_unit: str = "") -> Fraction:
    """Return a duration in seconds, exactly. Raises `ValueError`, saying what to write instead.

    A number without a unit is in `bare_unit`, and invalid if there is none.
    """
    written = text.strip()
    if len(written) <= _CHARS_MAX:
        if bare_unit and re.fullmatch(_NUMBER, written):
            return Fraction(written) * UNITS_S[bare_unit]
        if (found_s := _clock_s(written)) is not None:
            return found_s
        # A lone capital M may be meant as months.
        if not re.fullmatch(rf"{_NUMBER}\s*M", written) and (found_s := _sum_s(written.lower())) is not None:
            return found_s
    if two := re.fullmatch(r"([0-9]{1,2}):([0-5][0-9])", written):  # Slurm means minutes, most people hours
        first, second = int(two[1]), int(two[2])
        raise ValueError(f"ambiguous duration {written!a}: write {first}h{second}m or {first}m{second}s")
    raise ValueError(f"invalid duration {text[:40]!a}; examples: {EXAMPLES}")


def _clock_s(text: str) -> Fraction | None:
    if not (found := _CLOCK.fullmatch(text) or _WITH_DAYS.fullmatch(text)):
        return None
    pairs = zip(reversed(found.groups("0")), "smhd", strict=False)
    return sum((int(count) * UNITS_S[unit] for count, unit in pairs), Fraction())


def _sum_s(text: str) -> Fraction | None:
    """Add up parts such as 1h and 30m. Units must descend: 1m30m is a slip."""
    parts = _PART.findall(text)
    if not parts or _PART.sub("", text) or any(unit not in UNITS_S for _, unit in parts):
        return None
    units_s = [UNITS_S[unit] for _, unit in parts]
    if units_s != sorted(set(units_s), reverse=True):
        return None
    return sum((Fraction(count) * UNITS_S[unit] for count, unit in parts), Fraction())
