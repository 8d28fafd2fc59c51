"""Annotations that tell `toml_file` how to read a field. Apart from it, so that pure modules can use them."""

import msgspec

#: For a text that holds several words: a TOML list of them is accepted too.
OR_LIST = msgspec.Meta(extra={"or_list": True})
#: For a list of words: one text, with commas between them, is accepted too.
OR_COMMAS = msgspec.Meta(extra={"or_commas": True})


def usable(lowest: float, highest: float) -> msgspec.Meta:
    """Annotate a number. With a warning, a lower one becomes the default, and a higher one `highest`."""
    return msgspec.Meta(extra={"usable": (lowest, highest)})
