"""Judge the rate of a GPU's corrected memory errors."""

from gridctl.rules.tables import DetectPolicy


class CorrectedRate:
    """Track corrected errors per second: N of M samples under load; idle samples count neither way."""

    __slots__ = ("_last", "_level", "_limits", "_quiet", "_rates", "changed")

    def __init__(self, policy: DetectPolicy) -> None:
        self._limits = policy.thresholds.ecc_corrected_rate
        self._last: tuple[float, float] | None = None
        self._rates = (0.0,) * self._limits.of  #: the newest last
        self._quiet = 0
        self._level = ""
        self.changed = True  #: whether the last sample changed anything but the time

    def feed(self, t_unix_s: float, total: float | None, load_pct: float | None) -> tuple[str, float]:
        """Return the newly reached level ("watch", "critical", "clear") or "", and the rate."""
        self.changed = False
        if total is None:
            return "", 0.0
        last, self._last = self._last, (t_unix_s, total)
        self.changed = last is None or total != last[1]
        loaded = load_pct is None or load_pct >= self._limits.load_util_pct
        if last is None or t_unix_s <= last[0] or total < last[1] or not loaded:
            return "", 0.0
        rate = (total - last[1]) / (t_unix_s - last[0])
        self.changed |= bool(rate or self._level or any(self._rates))
        self._rates = (*self._rates[1:], rate)
        self._quiet = self._quiet + 1 if self._rates[-1] < self._limits.watch_per_s / 2 else 0
        if self._level and self._quiet >= self._limits.clear_samples:
            self._level = ""
            return "clear", 0.0
        sustained = self._sustained()
        if sustained >= self._limits.critical_per_s:
            reached = "critical"
        else:
            reached = "watch" if sustained >= self._limits.watch_per_s else ""
        if reached and reached != self._level and self._level != "critical":
            self._level = reached
            return reached, sustained
        return "", sustained

    def note_skipped(self, t_unix_s: float) -> None:
        """Advance the time of the last reading over skipped samples, which changed nothing."""
        if self._last is not None and t_unix_s > self._last[0]:
            self._last = (t_unix_s, self._last[1])

    def _sustained(self) -> float:
        """Return the rate that the required number of recent samples reach."""
        return sorted(self._rates, reverse=True)[self._limits.samples - 1]
