"""The data of a weekly review. Times are seconds since 1970 UTC."""

import msgspec


class Mover(msgspec.Struct, frozen=True, kw_only=True):
    """A node whose risk index changed during the week."""

    node: str
    before: int  #: 0 to 100, when the week began
    after: int
    why: list[str]  #: the parts of the index that changed, largest first


class Override(msgspec.Struct, frozen=True, kw_only=True):
    """A case in which an operator overrode gridctl."""

    t_unix_s: float
    incident: str
    node: str
    what: str


class Repeat(msgspec.Struct, frozen=True, kw_only=True):
    """A node that had more than one fault within 30 days before the week's end."""

    node: str
    faults: int
    in_week: int
    kinds: list[str]


class Spares(msgspec.Struct, frozen=True, kw_only=True):
    """Spare counts; None if the history has no node facts."""

    nodes_at_end: int | None
    nodes_least: int | None  #: at any time within the week
    taken: int


class Moves(msgspec.Struct, frozen=True, kw_only=True):
    """Handovers that started within the week."""

    committed: int
    turned_back: int
    by_policy: int
    pause_ms_median: float | None
    pause_ms_max: float | None
    steps_lost: int


class Open(msgspec.Struct, frozen=True, kw_only=True):
    """An incident that is open at the end of the week."""

    incident: str
    kind: str
    node: str
    opened_unix_s: float
    acked: bool


class Target(msgspec.Struct, frozen=True, kw_only=True):
    """A service level objective: its target, the result, and the remaining error budget."""

    name: str
    target: str
    was: str
    budget_left: str
    missed: bool = False


class Budget(msgspec.Struct, frozen=True, kw_only=True):
    """The coming month's forecast cost of failures beside its budget, as of the day of writing."""

    summary: str
    budget_usd_per_month: float | None = None
    p10_usd: float | None = None
    p50_usd: float | None = None
    p90_usd: float | None = None
    source: str = ""  #: measured, configured or prior
    over_budget: float | None = None  #: the chance
    crossed: list[str] | None = None  #: thresholds; None if they could not be checked


class Cost(msgspec.Struct, frozen=True, kw_only=True):
    """The week's lost and idle time, as `finops goodput` has it."""

    summary: str
    usd: float | None = None
    gpu_h: dict[str, float] = {}  #: by use
    price_assumed: bool = False


class Review(msgspec.Struct, frozen=True, kw_only=True):
    """A week, from Monday 00:00 UTC to the next."""

    week: str  #: 2026-W48
    from_unix_s: float
    until_unix_s: float
    unended: bool  #: the week is not over yet
    opened: int  #: incidents
    closed: int
    verdicts: dict[str, int]  #: closed incidents by verdict; "unmarked" if they have none
    kinds: list[tuple[str, int]]  #: of incidents that were opened, the most frequent first
    faults: int
    moves: Moves
    targets: list[Target]
    movers: list[Mover]
    spares: Spares
    repeats: list[Repeat]
    overrides: list[Override]
    left_open: list[Open]
    budget: Budget = Budget(summary="no forecast")
    cost: Cost = Cost(summary="cost unknown: no GPU-hours are on record")
