"""Copying through the terminal (OSC 52): it reaches the clipboard of where one sits, also over SSH."""

import os

from textual.app import App

#: What terminals take at most, base64 of it: 100,000 bytes less what the sequence itself needs.
BYTES_MAX = 74_994


def copy(app: App[None], text: str) -> str:
    """Sends it, and returns what there is to say about that."""
    if not text:
        return "there is nothing to copy here"
    fits = cut(text)
    app.copy_to_clipboard(fits)
    name = f"{len(text)} characters" if "\n" in text else text[:60]
    rest = f", the first {len(fits)} characters of it" if fits != text else ""
    return f"copied: {name}{rest}{_hint()}"


def cut(text: str) -> str:
    """As much of it as terminals take; whole characters."""
    return text.encode()[:BYTES_MAX].decode(errors="ignore")


def _hint() -> str:
    """What keeps a copy from arriving, as far as one can tell."""
    if os.environ.get("TMUX"):
        return "; tmux passes it on after `set -s set-clipboard on`"
    if os.environ.get("STY"):
        return "; screen does not pass it on"
    return ""
