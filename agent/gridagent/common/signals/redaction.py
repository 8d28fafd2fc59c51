"""Redact the lines of a node's log, before the spool has them."""

from gridagent.common.redact import SplitSecrets, redacted_text
from gridagent.common.signals.lines import unwrap


class LogRedactor:
    """For one log, whose lines it must get in their order."""

    def __init__(self) -> None:
        self._split = SplitSecrets()

    def redacted(self, line: str) -> str:
        return redacted_text(self._split.redacted(line, unwrap(line).message))
