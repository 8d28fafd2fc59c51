"""Turn values into the cells of a table or a CSV file."""

from typing import Any

from gridctl.common.visible import visible


def flatten(value: Any) -> Any:
    """Flatten a value into one cell: a list is space-separated, a dict is JSON, None is empty."""
    if value is None:
        return ""
    if isinstance(value, list | tuple):
        return " ".join(map(str, value))
    if isinstance(value, dict):
        import json

        return json.dumps(value)
    if isinstance(value, bool):
        return "yes" if value else "no"
    return value


def csv_cell(value: Any) -> str:
    """Quote text that a spreadsheet would run as a formula (OWASP, CSV injection); leave numbers alone."""
    text = visible(str(flatten(value)))
    if text.lstrip().startswith(("=", "+", "-", "@")):
        try:
            float(text)
        except ValueError:
            return f"'{text}"
    return text
