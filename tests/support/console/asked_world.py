"""A console fixture with a fake client, whose responses the test sets."""

from typing import Any, cast

from gridctl.client.api import Client
from gridctl.errors import GridctlError, NoResponse
from gridctl.model.display.live import Live
from gridctl.tui.actions.confirm import Confirm
from support.console.console_world import ConsoleHarness

NO_RESPONSE = NoResponse("no controller answers")


class FakeClient:
    """Fake `Client` that looks up responses by request path. A stored `GridctlError` is raised."""

    def __init__(self) -> None:
        self.known: dict[str, Any] = {}
        self.asked: list[str] = []

    def __enter__(self) -> "FakeClient":
        return self

    def __exit__(self, *_: object) -> None:
        pass

    def get(self, what: str, name: str, kind: type) -> Any:
        return self._answer(f"{what}/{name}")

    def view(self, what: str, kind: type, limit: int = 0) -> Any:
        return self._answer(what)

    def request(self, route: Any, body: Any = None, name: str = "", verb: str = "", **query: Any) -> Any:
        return self.known.get(route.target(name, verb, **query), [])

    def _answer(self, path: str) -> Any:
        self.asked.append(path)
        answer = self.known.get(path, NO_RESPONSE)
        if isinstance(answer, GridctlError):
            raise answer
        return answer


class FakeClientHarness(ConsoleHarness):
    """`answers.known` holds the controller's responses."""

    def __init__(self, *lines: Live) -> None:
        self.answers = FakeClient()
        super().__init__(*lines)

    def connect(self) -> Client:
        return cast("Client", self.answers)


def asked(world: ConsoleHarness) -> Confirm:
    screen = world.app.screen
    assert isinstance(screen, Confirm)
    return screen


def painted(world: ConsoleHarness) -> str:
    return "\n".join(strip.text for strip in world.app.screen._compositor.render_strips())
