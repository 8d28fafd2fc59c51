"""Read step and loss from the lines that Megatron-LM's last rank prints. Pure."""

import contextlib
import math
import re

_LINE = re.compile(rb" iteration +([0-9]{1,12})/ *[0-9]+ \|([^\n]*)\n")
_LOSS = re.compile(rb"\| (?:lm )?loss: (\S+) \|")


def last_iteration(output: bytes) -> tuple[int, float | None] | None:
    """Return the last whole line's iteration, and its loss if that is a number."""
    if not (lines := _LINE.findall(output)):
        return None
    step, rest = lines[-1]
    with contextlib.suppress(ValueError):
        if (found := _LOSS.search(b"|" + rest)) and math.isfinite(loss := float(found[1])):
            return int(step), loss
    return int(step), None
