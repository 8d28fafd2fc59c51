"""kubectl's JSONPath templates: text, `{.path}`, `{"literal"}` and `{range .path}...{end}`."""

import json
import re
from collections.abc import Iterator
from typing import Any, NamedTuple

import jsonpath

from gridctl.common.visible import visible
from gridctl.errors import UsageError

CHARS_MAX = 2000
_PIECE = re.compile(r"""\{((?:"(?:\\.|[^"\\])*"|'(?:\\.|[^'\\])*'|[^{}"'])*)\}|[^{]+""")
_ITEMS = re.compile(r"""^\$(\.items(?![\w-])|\[['"]items['"]\])""")
_DOTTED_KEY = re.compile(r"\.([\w/-]+(?:\\\.[\w/-]+)+)")
_EXAMPLE = "for example -o jsonpath='{.items[*].name}'"


class _Path(NamedTuple):
    query: Any
    from_root: bool
    names_items: bool
    body: "list[str | _Path] | None"  #: of a range


class Template:
    """A parsed template. Raises `UsageError`."""

    def __init__(self, text: str) -> None:
        if not 0 < len(text) <= CHARS_MAX:
            raise UsageError(f"jsonpath needs a template of at most {CHARS_MAX} characters, {_EXAMPLE}")
        text = text if "{" in text else f"{{{text}}}"
        self._parts: list[str | _Path] = []
        nested, at = [self._parts], 0
        while at < len(text):
            if not (piece := _PIECE.match(text, at)):
                raise UsageError(f"jsonpath: unclosed {{ or quote in {text[at:]!r}")
            at, inner = piece.end(), (piece[1] or "").strip()
            if piece[1] is None:
                nested[-1].append(piece[0])
            elif inner == "end":
                nested.pop()
                if not nested:
                    raise UsageError("jsonpath: {end} without {range}")
            elif re.match(r"range\b", inner):
                nested.append([])
                nested[-2].append(_path(inner.removeprefix("range").strip(), nested[-1]))
            else:
                nested[-1].append(_literal(inner) if inner.startswith(("'", '"')) else _path(inner, None))
        if len(nested) > 1:
            raise UsageError("jsonpath: {range} without {end}")

    def render(self, data: Any) -> str:
        """Fill in the template. As in kubectl, a missing key prints nothing, and a list is also `.items`."""
        try:
            return "".join(_render(self._parts, data, data))
        except jsonpath.JSONPathError as error:
            raise UsageError(f"jsonpath: {error.args[0]}") from None


def _literal(quoted: str) -> str:
    body = re.sub(r'\\.|"', lambda found: {'"': '\\"', "\\'": "'"}.get(found[0], found[0]), quoted[1:-1])
    try:
        return str(json.loads(f'"{body}"', strict=False))
    except ValueError:
        raise UsageError(f"jsonpath: invalid escape in {quoted}") from None


def _path(text: str, body: list[str | _Path] | None) -> _Path:
    path = re.sub(r"(?<!\.)\.(?=\[|$)", "", text.lstrip("$@")).replace("[]", "[0]")
    path = _DOTTED_KEY.sub(lambda key: "['" + key[1].replace("\\", "") + "']", path)
    path = f"${path}" if path[:1] in ("", ".", "[") else f"$.{path}"
    try:
        return _Path(jsonpath.compile(path), text.startswith("$"), bool(_ITEMS.match(path)), body)
    except (jsonpath.JSONPathError, ValueError, re.error, RecursionError) as error:
        raise UsageError(f"jsonpath: {error.args[0]} in {text!r}; {_EXAMPLE}") from None


def _render(parts: list[str | _Path], current: Any, root: Any) -> Iterator[str]:
    for part in parts:
        if isinstance(part, str):
            yield part
            continue
        data = root if part.from_root else current
        if part.names_items and isinstance(data, list):
            data = {"items": data}
        found = part.query.findall(json.dumps(data) if isinstance(data, str) else data)  # it parses a str
        if part.body is None:
            yield " ".join(
                visible(v) if isinstance(v, str) else json.dumps(v, separators=(",", ":")) for v in found
            )
        else:
            for item in found:
                yield from _render(part.body, item, root)
