"""Copy through the terminal (OSC 52), which reaches the user's own clipboard even over SSH."""

import os

from textual.app import App

#: The most that terminals accept: 100,000 bytes of base64, less the escape sequence itself.
BYTES_MAX = 74_994


def copy(app: App[None], text: str) -> str:
    """Copy the text and return a status message."""
    if not text:
        return "nothing to copy here"
    fits = truncate(text)
    app.copy_to_clipboard(fits)
    name = f"{len(text)} characters" if "\n" in text else text[:60]
    rest = f", truncated to {len(fits)} characters" if fits != text else ""
    return f"copied: {name}{rest}{_hint()}"


def truncate(text: str) -> str:
    """Truncate the text to `BYTES_MAX`, at a character boundary."""
    return text.encode()[:BYTES_MAX].decode(errors="ignore")


def _hint() -> str:
    """Return a hint if tmux or screen may block the copy."""
    if os.environ.get("TMUX"):
        return "; tmux needs `set -s set-clipboard on`"
    if os.environ.get("STY"):
        return "; screen does not forward it"
    return ""
