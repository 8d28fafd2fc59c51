"""Predict bandwidth, pause and a hot standby's cost from the fleet's most similar earlier runs. Pure."""

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from statistics import median

from gridagent.common.plural import plural
from gridctl.assess.fabric import Reach
from gridctl.model.display import units
from gridctl.model.recovery.transfers import TransferOutcome

#: Until a fleet has measurements: encrypting and hashing on one core, plain TCP, and half of 100 Gbit/s.
ASSUMED_BYTES_PER_S = {"tcp": 0.5e9, "gloo": 1e9, "fabric": 6e9}
#: Checksums read the state once per step.
_HOST_READ_BYTES_PER_S, _DEVICE_READ_BYTES_PER_S = 4e9, 500e9
#: Two durable records, five rounds of messages, and a gather over the new groups.
SWITCH_S = 0.1
#: The three round trips of a standby's step.
_ROUNDS_S = 0.005
#: A smaller state's time is latency, and says nothing about a much larger one.
_TELLING_BYTES = 16e6
_RUNS_MAX = 5


@dataclass(frozen=True, kw_only=True)
class Predictor:
    """Predictions for moving `state_bytes` in all, of `ranks` ranks. `outcomes` are oldest first."""

    outcomes: Sequence[TransferOutcome]
    job: str
    state_bytes: int
    ranks: int = 1
    backend: str = ""
    in_pause: bool = True  #: the state travels during the pause
    way: Reach | None = None  #: what probes found between the nodes

    def bandwidth(self, transport: str) -> tuple[float, int]:
        """Return bytes per second, and the number of runs that it was measured in; 0 if in none."""
        probed = self.probed_bytes_per_s(transport)
        return (probed, 0) if probed else self._from_runs(transport)

    def probed_bytes_per_s(self, transport: str) -> float | None:
        """Return the probes' bandwidth if no run is telling, or these paths are too slow to match them."""
        if transport != "tcp" or not (self.way and self.way.bytes_per_s):
            return None
        bytes_per_s, runs = self._from_runs(transport)
        slower = self.way.is_limit and self.way.bytes_per_s < bytes_per_s
        disturbed = self.way.is_limit and all(run.lost_paths for run in self._telling(transport))
        return self.way.bytes_per_s if slower or disturbed or not runs else None

    def _from_runs(self, transport: str) -> tuple[float, int]:
        runs = self._nearest(run for run in self._telling(transport) if run.measured.bytes_per_s)
        if not runs:
            link = transport if transport == "tcp" else "gloo" if self.backend == "gloo" else "fabric"
            return ASSUMED_BYTES_PER_S[link], 0
        return median((run.measured.bytes_per_s or 0) * self._share(run) for run in runs), len(runs)

    def pause(self, transport: str) -> tuple[float, str]:
        """Return the pause in seconds, and its basis."""
        runs = self._nearest(
            run for run in self.outcomes if run.measured.pause_s and run.in_pause == self.in_pause
        )
        fixed_s = median(map(_fixed_s, runs)) if runs else SWITCH_S
        if not self.in_pause:
            return fixed_s, "no state is transferred during the cutover"
        bytes_per_s, count = self.bandwidth(transport)
        basis = (
            f"estimate from {plural(count, 'earlier run')} in this fleet, at {units.rate(bytes_per_s)}"
            if count
            else f"estimate without measurements from this fleet: {units.rate(bytes_per_s)} assumed"
        )
        if self.probed_bytes_per_s(transport):
            basis = f"estimate from probes of the nodes' paths, at {units.rate(bytes_per_s)}"
        return fixed_s + self.state_bytes / bytes_per_s, basis

    def standby_step_s(self, transport: str, step_bytes: int) -> float:
        """Return the time that hot standbys add to a step in which they get `step_bytes`."""
        # Only the job's own runs: the cost depends on its optimizer, and on what it changes outside of it.
        own = (run for run in self._telling(transport) if run.job == self.job and run.measured.standby_step_s)
        if runs := self._nearest(own):
            costs = ((run.measured.standby_step_s or 0) / run.state_bytes / self._share(run) for run in runs)
            return median(costs) * self.state_bytes
        read_bytes_per_s = (
            _HOST_READ_BYTES_PER_S if self.backend in ("", "gloo") else _DEVICE_READ_BYTES_PER_S
        )
        checksums_s = self.state_bytes / self.ranks / read_bytes_per_s
        return _ROUNDS_S + step_bytes / self.bandwidth(transport)[0] + checksums_s

    def _share(self, run: TransferOutcome) -> float:
        """Assume the worse: that fewer ranks get only their share of a run's rate, and more ranks no more."""
        return min(1.0, self.ranks / run.ranks)

    def _telling(self, transport: str) -> list[TransferOutcome]:
        runs = [
            run
            for run in self.outcomes
            if run.transport == transport
            and (transport == "tcp" or run.backend == self.backend)
            and run.state_bytes > min(_TELLING_BYTES, self.state_bytes / 4)
        ]
        # A lost path says nothing about the next run, unless such runs are all there is.
        return [run for run in runs if not run.lost_paths] or runs

    def _nearest(self, runs: Iterable[TransferOutcome]) -> list[TransferOutcome]:
        """Return the newest runs among those most like this one: in size, then in kind, then of this job."""
        by_distance: dict[tuple[int, bool, bool], list[TransferOutcome]] = {}
        for run in runs:
            sizes_apart = int(abs(math.log((run.state_bytes + 1) / (self.state_bytes + 1), 4)))
            distance = (sizes_apart, run.in_pause != self.in_pause, run.job != self.job)
            by_distance.setdefault(distance, []).append(run)
        return by_distance[min(by_distance)][-_RUNS_MAX:] if by_distance else []


def _fixed_s(run: TransferOutcome) -> float:
    """Return the part of a run's pause in which no state travelled."""
    bytes_per_s = run.measured.bytes_per_s
    sent_s = run.state_bytes / bytes_per_s if run.in_pause and bytes_per_s else 0.0
    return max(0.0, (run.measured.pause_s or 0.0) - sent_s)
