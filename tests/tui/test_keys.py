"""The keymap file and ASCII mode."""

from pathlib import Path

import pytest
from textual.pilot import Pilot

from gridctl.actions.catalog import HOME
from gridctl.errors import ConfigError
from gridctl.tui.app import known_keys
from gridctl.tui.settings.keys import RESERVED, keymap
from gridctl.tui.views.base import View
from support.console.console_world import FULL_UPDATE, ConsoleHarness, play


@pytest.mark.costly
def test_custom_keys_replace_the_defaults(tmp_path: Path) -> None:
    file = tmp_path / "keys.toml"
    file.write_text('"view.nodes" = "n,f2"\n"table.down" = "n"\n"view.help" = "0"\n', encoding="utf-8")
    with pytest.raises(ConfigError, match="n is bound to both"):
        keymap(file, known_keys())
    file.write_text('"view.nodes" = "x, f2"\n"view.help" = "!"\n', encoding="utf-8")
    world = ConsoleHarness(FULL_UPDATE, keys=keymap(file, known_keys()))

    async def test(pilot: Pilot[None]) -> None:
        await pilot.press("2")
        assert world.app.current_view.name == HOME, "the old key means nothing now"
        await pilot.press("f2")
        assert world.app.current_view.name == "nodes"
        await pilot.press("1", "x")
        assert world.app.current_view.name == "nodes"
        await pilot.press("exclamation_mark")
        assert " x f2 " in world.page("help")

    play(world, test)


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ('"view.nodse" = "n"', "line 1: unknown binding 'view.nodse'; did you mean 'view.nodes'?"),
        ('zoom = "n"', "unknown binding 'zoom'; choose from console.acts"),
        ('\nview.nodes = ["x", "ctrl+b"]', 'line 2: "view.nodes": ctrl+b is reserved'),
        ('"view.nodes" = "ctrl+b"', "reserved by terminals, tmux or screen"),
        ('"view.nodes" = "a"', "a is bound to both"),
        ('"view.nodes" = 7', "invalid key"),
        ('"view.nodes" = "x,"', "invalid key"),
        ("[view", "keys.toml: "),
        ("\x00", "keys.toml: "),
    ],
)
def test_an_invalid_keymap_error_names_the_file(tmp_path: Path, text: str, said: str) -> None:
    file = tmp_path / "keys.toml"
    file.write_text(text, encoding="utf-8")
    with pytest.raises(ConfigError, match=r"keys\.toml") as refused:
        keymap(file, known_keys())
    assert said in str(refused.value)


def test_defaults_apply_without_a_file_and_use_no_reserved_key(tmp_path: Path) -> None:
    assert keymap(tmp_path / "keys.toml", known_keys()) == {}
    assert not RESERVED & {key for binding in known_keys().values() for key in binding.key.split(",")}


@pytest.mark.costly
def test_ascii_mode_paints_only_ascii() -> None:
    world = ConsoleHarness(FULL_UPDATE, ascii=True)

    async def test(pilot: Pilot[None]) -> None:
        world.app.action_flow.arm()
        for keys in (("1",), ("2", "j", "enter"), ("question_mark",), ("4",), ("a",), ("a",)):
            await pilot.press(*keys)
            painted = "\n".join(strip.text for strip in world.app.screen._compositor.render_strips())
            assert painted.replace("°", "").isascii(), painted
        await pilot.press("escape", "colon", *"ascii", "enter", "1")
        await pilot.press("1")
        assert not world.lines_of("fleet").isascii()
        assert not View.ascii

    play(world, test)


def test_a_users_key_wins_over_a_default_and_the_help_says_so(tmp_path: Path) -> None:
    file = tmp_path / "keys.toml"
    file.write_text('"view.nodes" = "H,c,X"\n"table.open" = "M"\n')
    world = ConsoleHarness(FULL_UPDATE, keys=keymap(file, known_keys()))

    async def test(pilot: Pilot[None]) -> None:
        await pilot.press("H", "M")
        await world.until(pilot, lambda: "gridctl nodes n1" in world.text("foot"))
        await pilot.press("question_mark")
        assert "keys.toml took the key of console.mouse" in world.page("help")

    play(world, test)
