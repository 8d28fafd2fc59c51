"""The one recommended action of an incident or a stalled job. `runbook/fixes.py` chooses it."""

import msgspec

from gridctl.model.plans import Request

#: `Fix.action` where there is nothing to plan: all is well; a person must act; a run is at it; too early.
NOTHING, PERSON, FOLLOW, WAIT = "nothing", "person", "follow", "wait"
#: `Fix.command` where a spare is missing.
PARK = "gridagent park"
#: A process that still waits this long after its deadline has extended it, as for a cutover that has begun.
OVERDUE_S = 5.0


class Fix(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What to do now."""

    action: str  #: the runbook that `gridctl fix` plans; or nothing, person, follow (`run`), wait
    text: str
    command: str = ""  #: what to type, if anything
    hint: str = ""  #: what a person could do instead
    incident: str = ""
    job: str = ""
    node: str = ""
    rank: int = -1
    devices: list[str] = []
    assume_dead: bool = False
    shrink: bool = False
    at_once: bool = False
    before_step: int = -1
    skips: list[int] | None = None
    run: str = ""
    otherwise: "Fix | None" = None  #: the next rung, if the planner refuses this one

    @property
    def plans(self) -> bool:
        """Whether gridctl can carry it out."""
        return self.action not in (NOTHING, PERSON, FOLLOW, WAIT)

    @property
    def line(self) -> str:
        """The words of every screen and notification."""
        return f"{self.text}: {self.command}" if self.command else self.text

    def request(self, who: str = "") -> Request:
        """Return the request for its plan."""
        same: tuple[str, ...] = (
            "incident",
            "job",
            "node",
            "rank",
            "devices",
            "assume_dead",
            "shrink",
            "at_once",
        )
        same += ("before_step", "skips")
        return Request(runbook=self.action, who=who, **{name: getattr(self, name) for name in same})


class Stall(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A job whose processes live, but make no step. Times are by the controller's clock."""

    job: str
    cause: str
    fix: Fix
    node: str = ""  #: where the cause is; "": no node stands out
    since_unix_s: float = 0.0
    exit_unix_s: float = 0.0  #: when its first rank stops waiting and exits; 0: unknown
    auto_off: bool = False  #: the policy does not let gridctl carry out `fix` by itself

    def countdown(self, now_unix_s: float) -> str:
        """Return "exits in 9:41", or else for how long it has been stalled."""
        if not self.exit_unix_s or now_unix_s > self.exit_unix_s + OVERDUE_S:
            return f"no step for {_clock(now_unix_s - self.since_unix_s)}"
        if self.exit_unix_s <= now_unix_s:
            return "exits any moment"
        return f"exits in {_clock(self.exit_unix_s - now_unix_s)}"

    def headline(self, now_unix_s: float) -> str:
        """Return the job, its countdown, whether it waits for a person, and the cause."""
        return (
            f"{self.job} {self.countdown(now_unix_s)}{', auto is off' if self.auto_off else ''}; {self.cause}"
        )


def _clock(span_s: float) -> str:
    minutes, seconds = divmod(max(0, int(span_s)), 60)
    return f"{minutes}:{seconds:02}" if minutes < 60 else f"{minutes // 60}:{minutes % 60:02}:{seconds:02}"
