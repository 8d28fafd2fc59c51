"""How a plan moves state, and what its run measured. The CLI and the console show the same lines."""

import msgspec

from gridctl.model.display.units import duration, rate


class Transfer(msgspec.Struct, frozen=True, kw_only=True):
    """A plan's transport, and what it predicts."""

    transport: str  #: "tcp" or "backend": see `gridagent.wire.Transferred`
    backend: str = ""  #: the job's, such as "nccl"; "": unknown
    why: str = ""
    bytes_per_s: float  #: of all moving ranks together
    measured_runs: int = 0  #: the earlier runs that the bandwidth comes from; 0: it is assumed
    standby_step_s: float = 0.0  #: added to each step while a hot standby follows
    probed: bool = False  #: the bandwidth comes from `gridctl fabric check`

    @property
    def bandwidth(self) -> str:
        """Return the bandwidth and its basis."""
        basis = "probed" if self.probed else "measured" if self.measured_runs else "assumed"
        return f"{rate(self.bytes_per_s)} {basis}"

    def facts(self) -> list[tuple[str, str]]:
        """Return the plan's lines, as (label, text)."""
        step = f"adds about {duration(self.standby_step_s)} to each step" if self.standby_step_s else ""
        return [
            ("transport", f"{_name(self.transport, self.backend)}, {self.bandwidth}: {self.why}"),
            ("standby", step),
        ]


class Figures(msgspec.Struct, frozen=True, kw_only=True):
    """What moving state takes. None: unknown, or not part of this run."""

    pause_s: float | None = None
    bytes_per_s: float | None = None
    standby_step_s: float | None = None


class TransferOutcome(msgspec.Struct, frozen=True, kw_only=True):
    """A run's prediction beside its measurement. Later plans predict from these."""

    job: str
    transport: str  #: the one that was used; "mixed" if some ranks fell back; "": none
    backend: str = ""
    fallbacks: list[str] = []  #: why ranks did not use the planned backend
    multipath: list[str] = []  #: "mptcp", "streams"; []: each rank had one path
    paths: list[str] = []  #: each "SOURCE -> TARGET", by address
    lost_paths: list[str] = []
    ranks: int = 1
    state_bytes: int = 0  #: of the ranks that moved or got a standby
    in_pause: bool = True  #: the state travelled during the pause
    predicted: Figures = Figures()
    measured: Figures = Figures()

    def facts(self) -> list[tuple[str, str]]:
        """Return the run's lines, as (label, text)."""
        rows = (
            ("pause", duration, "", self.measured.pause_s, self.predicted.pause_s),
            ("bandwidth", rate, "", self.measured.bytes_per_s, self.predicted.bytes_per_s),
            (
                "standby",
                duration,
                " per step",
                self.measured.standby_step_s,
                self.predicted.standby_step_s,
            ),
        )
        facts = [("transport", _name(self.transport, self.backend))]
        facts += [("fell back", why) for why in self.fallbacks]
        if self.paths:
            how = " and ".join("MPTCP" if name == "mptcp" else "parallel streams" for name in self.multipath)
            facts.append(("paths", f"{len(self.paths)}, with {how}"))
        facts += [("lost path", f"{path}: its traffic moved to the others") for path in self.lost_paths]
        for label, show, unit, measured, predicted in rows:
            text = f"{show(measured)}{unit}" if measured else "not measured"
            if measured or predicted:
                facts.append((label, f"{text}, predicted {show(predicted)}" if predicted else text))
        return facts


def _name(transport: str, backend: str) -> str:
    direct = (
        f"the job's backend ({backend}), NOT encrypted" if backend else "the job's backend, NOT encrypted"
    )
    names = {"tcp": "encrypted TCP", "backend": direct, "mixed": f"for some ranks {direct}"}
    return names.get(transport, transport)
