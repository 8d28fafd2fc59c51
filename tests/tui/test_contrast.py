"""Every built-in theme meets the WCAG contrast ratio for text."""

from pathlib import Path

import pytest
from textual.color import Color

from gridctl.tui.settings.themes import themes
from gridctl.tui.widgets.heatmap import _readable_on

OURS = themes(Path("/nonexistent"))
TEXT, LOUD = 4.5, 3.0


def luminance(colour: Color) -> float:
    parts = (part / 255 for part in colour.rgb)
    red, green, blue = (p / 12.92 if p <= 0.03928 else ((p + 0.055) / 1.055) ** 2.4 for p in parts)
    return 0.2126 * red + 0.7152 * green + 0.0722 * blue


def contrast(one: str, other: str) -> float:
    dark, light = sorted(luminance(Color.parse(colour)) for colour in (one, other))
    return (light + 0.05) / (dark + 0.05)


@pytest.mark.parametrize("name", OURS)
def test_text_and_symbols_have_enough_contrast(name: str) -> None:
    theme = OURS[name]
    assert theme.background
    assert theme.foreground
    assert theme.panel
    assert contrast(theme.foreground, theme.panel) >= TEXT
    for state in ("good", "warn", "bad", "blind", "dim"):
        assert contrast(theme.variables[state], theme.background) >= TEXT, state
    for level in range(8):
        behind = theme.variables[f"heat-{level}"]
        ink = _readable_on(Color.parse(behind).rich_color.get_truecolor())
        assert contrast(ink, behind) >= TEXT, level
    for level in (6, 7):  # critical and fatal: as prominent as unmonitored
        assert contrast(theme.variables[f"heat-{level}"], theme.background) >= LOUD, level
