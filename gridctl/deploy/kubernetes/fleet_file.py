"""Merge the chart's values into a site's own fleet.toml."""

import json
import re
import tomllib
from typing import Any

from gridctl.common import toml_file
from gridctl.home import Home


def merged(given: Home) -> dict[str, Any]:
    """Return the folder's fleet.toml, if any, with each value of its values.json that is set."""
    tables = tomllib.loads(toml_file.document(given.fleet_file).text) if given.fleet_file.exists() else {}
    for name, values in json.loads((given.config / "values.json").read_bytes()).items():
        tables.setdefault(name, {}).update({key: value for key, value in values.items() if value})
    tables["fleet"].setdefault("name", "fleet")
    return tables


def as_toml(document: dict[str, Any]) -> str:
    """Return TOML to which further [[node]] tables can be appended."""
    plain, lines = {}, []
    for name, value in document.items():
        if isinstance(value, dict):
            lines += [f"[{_key(name)}]", *_pairs(value), ""]
        elif isinstance(value, list) and all(isinstance(item, dict) for item in value):
            for item in value:
                lines += [f"[[{_key(name)}]]", *_pairs(item), ""]
        else:
            plain[name] = value
    return "\n".join([*_pairs(plain), *lines])


def _pairs(table: dict[str, Any]) -> list[str]:
    return [f"{_key(key)} = {_value(value)}" for key, value in table.items()]


def _key(key: str) -> str:
    return key if re.fullmatch(r"[\w-]+", key, re.ASCII) else _value(key)


def _value(value: object) -> str:
    if isinstance(value, dict):
        return f"{{{', '.join(_pairs(value))}}}"
    if isinstance(value, list):
        return f"[{', '.join(map(_value, value))}]"
    if isinstance(value, str | bool):  # JSON's escapes are TOML's, except for DEL
        return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")
    return str(value)
