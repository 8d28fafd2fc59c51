"""Key names."""

from gridctl.tui.settings.keys import key_word

__all__ = ["key_word"]
