"""The warning that the controller lags, for its log, the commands and the console."""


def lag_warning(lag_s: float) -> str:
    """Return the warning for a lag; "" for none."""
    if not lag_s:
        return ""
    return (
        f"the controller is {lag_s:.0f} s behind: it reads every event but skips routine samples, and"
        " notices silent nodes later; if this lasts, give it a CPU core of its own and a faster disk"
    )
