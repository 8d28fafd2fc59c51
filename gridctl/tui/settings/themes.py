"""Load themes from TOML: the built-in ones, and custom ones from the folder `themes` of the home."""

from pathlib import Path

import msgspec
from textual.theme import Theme

from gridctl.common import toml_file
from gridctl.errors import ConfigError

DEFAULT = "dark"
MONO = "mono"


class _Colours(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    primary: str  #: the main colour
    secondary: str  #: a second one
    background: str  #: of the screen
    surface: str  #: the background of widgets
    panel: str  #: the background of bars and headings
    foreground: str  #: of text
    warning: str  #: of warnings
    error: str  #: of errors
    success: str  #: of what succeeded
    accent: str  #: of highlights


class _States(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    good: str  #: healthy
    warn: str  #: suspect
    bad: str  #: faulty
    blind: str  #: unmonitored
    dim: str  #: unimportant
    heat: list[str]  #: eight colours of the heat map, from calm to worst


class _File(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    dark: bool  #: whether it is for a dark terminal
    colours: _Colours  #: the colours of Textual's theme, such as "#6ea8fe"
    states: _States  #: the colours of states


def themes(own: Path) -> dict[str, Theme]:
    """Return all themes by name; those in `own` override ours. Raises `ConfigError` naming the file."""
    found: dict[str, Theme] = {}
    for folder in (_packaged(), own):
        for path in sorted(folder.glob("*.toml")):
            found[path.stem] = _theme(path)
    return found


def _theme(path: Path) -> Theme:
    from textual.color import Color, ColorParseError

    try:
        file = toml_file.load(path, _File)
        states = msgspec.to_builtins(file.states)
        heat = states.pop("heat")
        if len(heat) != 8:
            raise ValueError(f"`heat` needs eight colours, not {len(heat)}")
        variables = {**states, **{f"heat-{level}": colour for level, colour in enumerate(heat)}}
        colours = msgspec.to_builtins(file.colours)
        for colour in (*colours.values(), *variables.values()):
            Color.parse(colour)
    except (OSError, ValueError, ColorParseError) as error:
        raise ConfigError(f"{path}: {error}") from None
    return Theme(name=path.stem, dark=file.dark, variables=variables, **colours)


def _packaged() -> Path:
    """Return the folder of built-in themes, in the source tree or the installed package."""
    tree = Path(__file__).parents[3] / "themes"
    return tree if tree.is_dir() else Path(__file__).parents[1] / "themes"
