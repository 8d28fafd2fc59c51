"""Compare versions of drivers and firmware. What cannot be compared does not pass."""

import re
from collections.abc import Iterator, Mapping
from itertools import zip_longest

import msgspec

from gridctl.model.security.attestation import MinVersions

#: NVIDIA's, such as 96.00.9F.00.01.
#: A node reports its own versions, and `int` refuses thousands of digits.
_CHARS_MAX = 256
_HEX_VBIOS = re.compile(r"[0-9a-f]{2}(\.[0-9a-f]{2}){1,4}")
_PRERELEASE = ("rc", "alpha", "beta", "pre", "dev")


def outdated(versions: Mapping[str, list[str]], minimums: MinVersions) -> Iterator[str]:
    """Yield a text for each version that is not known to reach its minimum."""
    for name, minimum in msgspec.structs.asdict(minimums).items():
        for version in (versions.get(name) or [""]) if minimum else ():
            if not version:
                yield f"its {name} version is unknown, and the minimum is {minimum}"
            elif not (reached := at_least(version, minimum, vbios=name == "vbios")):
                relation = "cannot be compared with" if reached is None else "is older than"
                yield f"its {name} version {version!a} {relation} the minimum, {minimum}"


def at_least(version: str, minimum: str, *, vbios: bool = False) -> bool | None:
    """Compare number by number. Return None if the two follow different schemes."""
    if max(len(version), len(minimum)) > _CHARS_MAX:
        return None
    texts = [re.sub(r"^v(?=[0-9])", "", text.strip().lower()) for text in (version, minimum)]
    if vbios and any(map(_HEX_VBIOS.fullmatch, texts)):
        return texts[0] >= texts[1] if all(map(_HEX_VBIOS.fullmatch, texts)) else None
    ours, theirs = (re.findall("[0-9]+|[a-z]+", text) for text in texts)
    if not ours or ("." in minimum and "." not in version) or _model(texts[0]) != _model(texts[1]):
        return None
    for at, (has, needs) in enumerate(zip_longest(ours, theirs, fillvalue="")):
        if not needs:
            return not any(word in _PRERELEASE for word in ours[at:])
        if (has or "0").isdecimal() and needs.isdecimal():
            if int(has or 0) != int(needs):
                return int(has or 0) > int(needs)
        elif has != needs:
            is_suffix = at == len(theirs) - 1 and re.fullmatch("[a-z]? [a-z]", f"{has} {needs}")  # 2.4a
            return has > needs if is_suffix else None
    return True


def _model(version: str) -> str:
    """Return the name of a board that precedes its version, as in "U46 v2.72" or "113-M3000100-102"."""
    found = re.match(r"[^.]*[a-z][^.]*?[ ._-](?=v?[0-9])", version)
    return found[0] if found else ""
