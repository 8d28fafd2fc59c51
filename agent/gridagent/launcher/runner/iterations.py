"""Read step and loss from the lines that Megatron-LM's last rank prints. Pure."""

import contextlib
import re

_LINE = re.compile(rb" iteration +([0-9]{1,12})/ *[0-9]+ \|([^\n]*)\n")
_LOSS = re.compile(rb"\| (?:lm )?loss: (\S+) \|")


def last_iteration(output: bytes) -> tuple[int, float | None] | None:
    """Return the last whole line's iteration, and its loss, which may be NaN, if it has one."""
    if not (lines := _LINE.findall(output)):
        return None
    step, rest = lines[-1]
    with contextlib.suppress(ValueError):
        if found := _LOSS.search(b"|" + rest):
            return int(step), float(found[1])
    return int(step), None
