"""Read numbers as people and spreadsheets write them, and refuse those that could mean two things."""

import re
import unicodedata

_DOLLARS = re.compile(r"US\s?\$|USD|\$", re.IGNORECASE)
_OTHER_MONEY = re.compile(
    r"(?<![A-Za-z])(?:(?i:EUR|euros?|GBP|CHF|JPY|CNY|RMB|INR|CAD|AUD|NZD|SGD|HKD|KRW|SEK|NOK|DKK|PLN|CZK|BRL|MXN|kr|zł)"
    r"(?![A-Za-z])|(?:CA?|AU?|NZ|HK|S|R|MX|NT)\$)"
)
_SIGNS = {"€": "EUR", "EURO": "EUR", "EUROS": "EUR", "£": "GBP", "₹": "INR"}
_EITHER = re.compile(r"[-+]?[1-9][0-9]{0,2}[.,][0-9]{3}")
_CHARS_MAX = 100


def currency(text: str) -> str:
    """Return the currency that a text names, or ""."""
    signs = [char for char in text if char != "$" and unicodedata.category(char) == "Sc"]
    for name in (*_OTHER_MONEY.findall(text), *signs):
        return _SIGNS.get(name.upper(), str(name).upper())
    return "USD" if _DOLLARS.search(text) else ""


def without_currency(text: str) -> str:
    """Return a text without currency signs and codes."""
    text = _DOLLARS.sub("", _OTHER_MONEY.sub("", text))
    return "".join(char for char in text if unicodedata.category(char) != "Sc").strip()


def decimal_mark(text: str) -> str:
    """Return the decimal mark that a number proves, or ""."""
    marks = [mark for mark in ".," if _read(_plain(text), mark) is not None]
    return marks[0] if len(marks) == 1 else ""


def number(text: str, mark: str = "") -> float:
    """Read a number. `mark` is the decimal mark, needed only for one like 1,234. Raises `ValueError`."""
    plain = _plain(text)
    if not mark and _EITHER.fullmatch(plain):
        whole, decimal = re.sub("[.,]", "", plain), plain.replace(",", ".")
        raise ValueError(f"{text!r} can be read in two ways: write {whole} or {decimal}0")
    for tried in (mark or ".", ",", "."):
        if (value := _read(plain, tried)) is not None and abs(value) < 1e300:
            return value
    short = re.fullmatch(r"[0-9.,]+ ?(k|m|mn|million|bn)", plain, re.IGNORECASE)
    advice = ": write all its digits, such as 50000" if short else ""
    raise ValueError(f"{text[:40]!r} is not a finite number{advice}")


def _plain(text: str) -> str:
    return "" if len(text) > _CHARS_MAX else without_currency(text).replace("−", "-")


def _read(text: str, mark: str) -> float | None:
    group = rf"[{',' if mark == '.' else '.'}\s'’_]"
    digits = rf"(?:[1-9][0-9]{{0,2}}(?:{group}[0-9]{{3}})+|[0-9]+)"
    if not re.fullmatch(rf"[-+]?(?:{digits}(?:[{mark}][0-9]*)?|[{mark}][0-9]+)(?:[eE][-+]?[0-9]+)?", text):
        return None
    return float(re.sub(group, "", text).replace(mark, "."))
