"""Import and create views on first use, so that the console's start does not pay for the others."""

from collections.abc import Iterator, Mapping
from importlib import import_module

from gridctl.actions.catalog import PLACES
from gridctl.tui.views.base import View


def view_class(name: str) -> type[View]:
    """Import a view's class. Raises `KeyError` for an unknown name."""
    module, _, class_name = PLACES[name].source.partition(":")
    kind: type[View] = getattr(import_module(f"{__package__}.{module}"), class_name)
    return kind


class Views(Mapping[str, View]):
    """All views by name. Looking one up creates it."""

    def __init__(self) -> None:
        self._created: dict[str, View] = {}

    def __getitem__(self, name: str) -> View:
        if name not in self._created:
            self._created[name] = view_class(name)()
        return self._created[name]

    def __contains__(self, name: object) -> bool:
        return name in PLACES

    def __iter__(self) -> Iterator[str]:
        return iter(PLACES)

    def __len__(self) -> int:
        return len(PLACES)
