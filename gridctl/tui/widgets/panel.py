"""The framed, titled panel of which screens are made. `AsciiFilter` turns its frame into ASCII."""

from textual.containers import Vertical
from textual.content import Content
from textual.widget import Widget

from gridctl.common.visible import visible

TONES = ("good", "warn", "bad", "blind", "accent")
#: The declarations of a frame, for a widget that is not a `Panel`.
FRAME_CSS = """
    border: round $dim 60%;
    border-title-color: $accent;
    border-title-style: bold;
    border-subtitle-color: $dim;
"""


class Panel(Vertical):
    """A frame with a title at the top left and a note at the bottom right. Neither is read as markup."""

    DEFAULT_CSS = f"Panel {{ {FRAME_CSS} }}" + "".join(
        f"Panel.{tone} {{ border: round ${tone}; border-title-color: ${tone}; }}" for tone in TONES
    )

    def __init__(
        self,
        title: str,
        *children: Widget,
        id: str | None = None,  # noqa: A002
        classes: str | None = None,
    ) -> None:
        super().__init__(*children, id=id, classes=classes)
        self._label = ("", "")
        self.label(title)

    def label(self, title: str, note: str = "") -> None:
        """Set the title and the note. Costs nothing if they are unchanged."""
        if (title, note) != self._label:
            self._label = (title, note)
            label_frame(self, title, note)

    def tone(self, tone: str) -> None:
        """Colour the frame with one of `TONES` ("accent" marks the focus), or ("") as usual."""
        for name in TONES:
            self.set_class(name == tone, name)


def label_frame(framed: Widget, title: str, note: str) -> None:
    """Write plain text on a widget's frame."""
    framed.border_title = Content(visible(title)) if title else None
    framed.border_subtitle = Content(visible(note)) if note else None
