"""Counts in messages."""


def plural(count: int, noun: str, nouns: str = "") -> str:
    """Return "1 rank" or "3 ranks". Give `nouns` where the plural is not the noun with an "s"."""
    return f"{count} {noun if count == 1 else nouns or noun + 's'}"
