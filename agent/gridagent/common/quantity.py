"""Read quantities as people and spreadsheets write them, and refuse those that could mean two things.

`$4.10/hr`, `265.000,00 $`, `$265k`, `400 kW` and `10 %` each have digits, a currency and a `Unit`.
"""

import re
import unicodedata
from fractions import Fraction

from gridagent.common import duration

#: A dimension -> its size. One that divides begins with "/": a price for a GB has {"/bytes": 1e9}.
Unit = dict[str, Fraction]

_DOLLARS = re.compile(r"US\s?\$|USD|\$|\b(?:US )?dollars?\b", re.IGNORECASE)
_OTHER_MONEY = re.compile(
    r"(?<![A-Za-z])(?:(?:(?i:EUR|euros?|GBP|CHF|JPY|CNY|RMB|INR|CAD|AUD|NZD|SGD|HKD|KRW|SEK|NOK|DKK|PLN|CZK|BRL"
    r"|MXN|kr|zł|yen|yuan|pounds?|rupees?)|ZAR|AED|SAR|ILS|TWD|TRY|RUB|HUF|RON|ISK|THB|MYR|IDR|VND|QAR)"
    r"(?![A-Za-z])|(?:CA?|AU?|NZ|HK|S|R|MX|NT)\$)"
)
_SIGNS = {"€": "EUR", "EURO": "EUR", "EUROS": "EUR", "£": "GBP", "₹": "INR"}
_EITHER = re.compile(r"[-+]?[1-9][0-9]{0,2}[.,][0-9]{3}")
_DIGITS = re.compile(r"([-+]?[.,]?[0-9](?:[0-9.,]|[\s'’_](?=[0-9]{3}))*(?:[eE][-+]?[0-9]+)?)(.*)", re.DOTALL)
_CHARS_MAX = 100

_YEAR_S = Fraction(365 * 86400)
_SIZES: dict[str, dict[str, Fraction | int]] = {
    "scale": {
        "k thousand thousands 000 000s": 10**3,
        "m mm mn mio million millions": 10**6,
        "bn billion billions": 10**9,
        "cent cents ct": Fraction(1, 100),
    },
    "share": {"fraction": 1, "% percent pct": Fraction(1, 100)},
    "gpu": {"gpu gpus card accelerator": 1},
    "node": {"node nodes server servers instance instances machine host vm": 1},
    "time": {
        **{word: size for word, size in duration.UNITS_S.items() if word not in ("m", "w", "us")},
        "hourly": 3600,
        "daily": 86400,
        "wk weekly": 7 * 86400,
        "mo mth month months monthly": _YEAR_S / 12,
        "qtr quarter quarters quarterly": _YEAR_S / 4,
        "y fy yr yrs year years yearly annual annually annum pa": _YEAR_S,
    },
    "bytes": {
        "b byte bytes": 1,
        **{
            f"{name[0]}b {name}byte {name}bytes": 1000**power
            for power, name in enumerate(("kilo", "mega", "giga", "tera", "peta"), 1)
        },
        **{f"{letter}ib": 1024**power for power, letter in enumerate("kmgtp", 1)},
        **{f"{letter}bit": Fraction(1000**power, 8) for power, letter in enumerate("kmgt", 1)},
    },
    "power": {"w watt watts": 1, "kw kilowatt kilowatts": 10**3, "mw megawatt megawatts": 10**6},
}
_WORDS = {
    word: (dimension, Fraction(size))
    for dimension, sizes in _SIZES.items()
    for words, size in sizes.items()
    for word in words.split()
}
_REWRITTEN = {
    r"(?i:([kmgt]))(?:b/s|bps|BPS)\b": r"\1bit/s",  # GB/s stays bytes
    r"(?i)\b(kw|mw|gpu|node)(?:h|hrs?|hours?)\b": r"\1 h",
    r"(?i)\bp\.a\b\.?": "/year",
    r"(?i)\bone[- ]?(?:off|time)\b": "",
}
_PER = {"/", "per", "a", "an", "every"}
_FILLERS = set("in x each ea unit pc pcs piece once fault repair restart price cost".split())
#: In running text these are more often something else.
_VAGUE = {"s", "d", "w", "y", "b", "min", "second", "fy", "host", "card", "pa", "ct", "ms", "fraction", "%"}


def currency(text: str) -> str:
    """Return the currency that a text names, or ""."""
    signs = [char for char in text if char not in "$¢" and unicodedata.category(char) == "Sc"]
    for name in (*_OTHER_MONEY.findall(text), *signs):
        return _SIGNS.get(name.upper(), str(name).upper())
    return "USD" if _DOLLARS.search(text) else ""


def without_currency(text: str) -> str:
    """Return a text without currency signs and codes."""
    text = _DOLLARS.sub("", _OTHER_MONEY.sub("", text)).replace("¢", " cents ")
    return "".join(char for char in text if unicodedata.category(char) != "Sc").strip()


def decimal_mark(text: str) -> str:
    """Return the decimal mark that a quantity proves, or ""."""
    try:
        digits, _ = split(text, priced=True)
    except ValueError:
        return ""
    marks = [mark for mark in ".," if _read(digits, mark) is not None]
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
    raise ValueError(f"{text[:40]!r} is not a finite number")


def split(text: str, *, priced: bool = False) -> tuple[str, Unit]:
    """Return a quantity's digits and its unit. Raises `ValueError`."""
    if not (found := _DIGITS.fullmatch(_plain(text))):
        raise ValueError(f"{text[:40]!r} is not a finite number")
    if re.match(r"[^\w/]*[0-9]", found[2]):
        raise ValueError(f"{text[:40]!r} is not one number")
    return found[1], unit(found[2], priced=priced)


def unit(text: str, *, priced: bool = False, prose: bool = False) -> Unit:
    """Read a unit. Raises `ValueError`.

    That of a price divides, with or without "per". In `prose`, other words are passed over.
    """
    found: Unit = {}
    tokens, divides = _tokens(text), False
    for before, word, after in zip(["", *tokens], tokens, [*tokens[1:], ""], strict=False):
        divides |= _means_per(word, after, prose=prose)
        dimension, size = _WORDS.get(word, ("", Fraction(1)))
        if prose and (not dimension or (word in _VAGUE and before not in _PER)):
            continue
        if dimension == "scale" and not divides and not _is_count(before):
            found = merged(found, {dimension: size})
        elif dimension not in ("", "scale"):
            size *= Fraction(before) if _is_count(before) and (divides or not prose) else 1
            found = merged(found, {("/" if priced or divides else "") + dimension: size})
        elif not (prose or _only_connects(word, after)):
            raise ValueError(f"{text.strip()[:40]!r} is not a known unit")
    if tokens and tokens[-1] in _PER and not prose:
        raise ValueError(f"{text.strip()[:40]!r} is not a known unit")
    return found


def merged(*units: Unit) -> Unit:
    """Return what several statements of one unit say together. Raises `ValueError` if they disagree."""
    found: Unit = {}
    for dimension, size in (pair for one in units for pair in one.items()):
        if found.setdefault(dimension, size) != size:
            raise ValueError(f"it has two units of {dimension.lstrip('/')}; keep one")
    return found


def converted(value: float, given: Unit, wanted: str, gpus_per_node: float = 0) -> float:
    """Return a value in the unit `wanted`, which it has already if none is given. Raises `ValueError`."""
    priced = wanted.startswith("USD")
    own, rest = unit(wanted, priced=priced), dict(given)
    factor = (
        rest.pop("scale") if "scale" in rest and (priced or own.keys() <= {"node", "gpu"}) else Fraction(1)
    )
    if rest and priced:
        rest = _completed(rest, own, Fraction(gpus_per_node))
    if rest and rest.keys() != own.keys():
        advice = f"give {'the price' if priced else 'it'} in {wanted}" if wanted else "write a plain number"
        raise ValueError(f"its unit does not fit; {advice}")
    for dimension, size in rest.items():
        factor *= own[dimension] / size if dimension[0] == "/" else size / own[dimension]
    exact = Fraction(repr(value)) * factor  # 0.09 a GB is 90 a TB, not 89.99999999999999
    if abs(exact) >= 1e300:
        raise ValueError("it is not a finite number")
    return float(exact)


def read(text: str, wanted: str, gpus_per_node: float = 0, mark: str = "") -> float:
    """Read a typed quantity in the unit `wanted`, such as "kW", "USD/GPU-h" or "". Raises `ValueError`."""
    if len(text) > _CHARS_MAX:
        raise ValueError(f"{text[:40]!r} is too long for a number")
    if (money := currency(text)) and not wanted.startswith(money):
        raise ValueError(f"it is in {wanted or 'no unit'}, not in {money}")
    if wanted in duration.UNITS_S and re.fullmatch(r"[0-9.].*(:.*|[^\W0-9_])", text.strip()):
        try:
            return float(duration.parse_s(text, wanted) / duration.UNITS_S[wanted])
        except ValueError:
            if not re.fullmatch(r"[0-9.,]+\s*([^\W0-9]{2,}|[sdhy])", text.strip()):  # 1,5 h and 3 months
                raise
    digits, given = split(text, priced=wanted.startswith("USD"))
    if "share" in given:
        digits = digits.replace(",", ".")
    # $280,000 is clear; 2,500 may be two and a half.
    value = number(digits, mark or ("" if "," in digits and not money else "."))
    return converted(value, given, wanted, gpus_per_node)


def _completed(given: Unit, own: Unit, gpus: Fraction) -> Unit:
    """Count a price's nodes as GPUs or the reverse, and add what goes without saying."""
    found = dict(given)
    if found.get("/gpu", 1) > 1 and "/node" in found:  # an 8-GPU node
        gpus = found.pop("/gpu")
    if gpus and len(found.keys() & {"/gpu", "/node"}) == 1:
        if "/node" in found and "/gpu" in own:
            found["/gpu"] = found.pop("/node") * gpus
        elif "/gpu" in found and "/node" in own:
            found["/node"] = found.pop("/gpu") / gpus
    # GPUs are rented by the GPU and the hour, and storage by the month.
    usual = own if "/gpu" in own else {"/time": own["/time"]} if {"/bytes", "/time"} <= own.keys() else {}
    return usual | found


def _tokens(text: str) -> list[str]:
    text = without_currency(text[: 10 * _CHARS_MAX])
    for pattern, replacement in _REWRITTEN.items():
        text = re.sub(pattern, replacement, text)
    tokens = re.findall(r"[0-9]+(?:[.,][0-9]+)*|[^\W0-9_][^\W_]*|[^\s\-–‑_()\[\].,'’·×]", text.lower())
    return [re.sub(r",(?=[0-9]{3}\b)", "", token) for token in tokens]


def _means_per(word: str, after: str, *, prose: bool) -> bool:
    return word in _PER and (not prose or after in _WORDS or _is_count(after))


def _only_connects(word: str, after: str) -> bool:
    return word in _PER or word in _FILLERS or (_is_count(word) and after in _WORDS)


def _is_count(word: str) -> bool:
    return bool(re.fullmatch(r"[1-9][0-9]{0,8}", word))


def _plain(text: str) -> str:
    text = "" if len(text) > _CHARS_MAX else without_currency(text).replace("−", "-")
    return re.sub(r"(?<=[0-9][.,])[-–]+$", "00", text)  # 265.000,-


def _read(text: str, mark: str) -> float | None:
    group = rf"[{',' if mark == '.' else '.'}\s'’_]"
    digits = rf"(?:[1-9][0-9]{{0,2}}(?:{group}[0-9]{{3}})+|[0-9]+)"
    if not re.fullmatch(rf"[-+]?(?:{digits}(?:[{mark}][0-9]*)?|[{mark}][0-9]+)(?:[eE][-+]?[0-9]+)?", text):
        return None
    return float(re.sub(group, "", text).replace(mark, "."))
