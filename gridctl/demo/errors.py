"""The demo's own error."""

from gridctl.errors import GridctlError


class DemoError(GridctlError):
    """The demo could not be completed. `tail` is the end of the relevant log."""

    def __init__(self, what: str, tail: str = "") -> None:
        super().__init__(what)
        if tail:
            self.add_note(tail)  # a message is printed as one escaped line, a note line by line
