"""A console fixture with a fake client, whose responses the test sets."""

from typing import Any, cast

from gridctl.client.api import Client
from gridctl.errors import GridctlError, NoResponse
from gridctl.model.live import Live
from gridctl.tui.actions.confirm import Confirm
from support.console.console_world import World

NOBODY = NoResponse("no controller answers")


class Answers:
    """Fake `Client` that looks up responses by request path. A stored `GridctlError` is raised."""

    def __init__(self) -> None:
        self.known: dict[str, Any] = {}
        self.asked: list[str] = []

    def __enter__(self) -> "Answers":
        return self

    def __exit__(self, *_: object) -> None:
        pass

    def get(self, what: str, name: str, kind: type) -> Any:
        return self._answer(f"{what}/{name}")

    def view(self, what: str, kind: type, limit: int = 0) -> Any:
        return self._answer(what)

    def _answer(self, path: str) -> Any:
        self.asked.append(path)
        answer = self.known.get(path, NOBODY)
        if isinstance(answer, GridctlError):
            raise answer
        return answer


class AskedWorld(World):
    """`answers.known` holds the controller's responses."""

    def __init__(self, *lines: Live) -> None:
        self.answers = Answers()
        super().__init__(*lines)

    def nobody(self) -> Client:
        return cast("Client", self.answers)


def asked(world: World) -> Confirm:
    screen = world.app.screen
    assert isinstance(screen, Confirm)
    return screen


def painted(world: World) -> str:
    return "\n".join(strip.text for strip in world.app.screen._compositor.render_strips())
