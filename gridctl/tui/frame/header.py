"""The header: which fleet, what is wrong in it, how old that knowledge is, and whether keys can act."""

from collections import Counter
from dataclasses import dataclass
from itertools import chain
from operator import attrgetter

from textual.content import Content

from gridagent.common.plural import plural
from gridctl.common.contexts import LOCAL
from gridctl.common.visible import visible
from gridctl.model.display.live import LETTERS, FleetPicture, without_members
from gridctl.model.security.team import OPERATOR, role_text
from gridctl.tui.frame.bar import Bar, spread
from gridctl.tui.settings.preferences import Preferences
from gridctl.tui.views.base import Change
from gridctl.tui.widgets.text import fitted, short

#: Width limits, so that one long name does not crowd out the rest.
_NAME_CELLS, _WHY_CELLS = 20, 60
#: The header takes at most one in so many lines of the screen.
_SCREEN_SHARE = 6
_ALL_HEALTHY = "all healthy"
#: Verdicts that are counted, worst first, and their colours.
_WRONG = {"faulty": "bad", "blind": "blind", "suspect": "warn", "unmonitored": "blind", "unknown": "blind"}


@dataclass(frozen=True)
class Item:
    """A piece of the header, which is never split between lines."""

    text: str
    style: str = ""
    brief: str | None = None  #: replaces `text` if that saves a line
    gap: str = "  "  #: before it


def badge(text: str, tone: str) -> Item:
    """Return an item that stands out even without colour."""
    return Item(f" {text} ", f"bold reverse ${tone}", gap=" ")


def fleet_summary(picture: FleetPicture) -> list[Item]:
    """Summarise alarms, nodes by verdict, unmonitored GPUs that no verdict covers, and open incidents."""
    verdicts: Counter[str] = Counter()
    unmonitored = 0
    alike = Counter(map(attrgetter("verdict", "devices", "unmonitored"), picture.nodes.values()))
    for (verdict, devices, why_unmonitored), count in alike.items():
        verdicts["unmonitored" if verdict == "blind" and why_unmonitored else verdict] += count
        if verdict not in ("blind", "unknown"):
            unmonitored += count * devices.count(LETTERS["blind"])
    counts = [(f"{verdicts[word]} {word.upper()}", tone) for word, tone in _WRONG.items() if verdicts[word]]
    if unmonitored:
        counts.append((f"{plural(unmonitored, 'GPU')} UNMONITORED", "blind"))
    is_stalled = bool(picture.stalls) or any(job.state == "standing" for job in picture.jobs)
    if verdicts and not counts:
        counts = [("no node fault", "dim") if is_stalled else (_ALL_HEALTHY, "good")]
    unclosed = sum(incident.state == "open" for incident in without_members(picture.incidents))
    # A closed incident has a fix only while its node awaits repair.
    to_repair = sum(incident.state != "open" and incident.fix is not None for incident in picture.incidents)
    return [
        *_alarms(picture),
        Item(plural(verdicts.total(), "node") + (":" if counts else "")),
        *(
            Item(text + ("," if at < len(counts) else ""), f"bold ${tone}", gap=" ")
            for at, (text, tone) in enumerate(counts, 1)
        ),
        Item(plural(unclosed, "open incident"), "$warn" if unclosed else "", plural(unclosed, "incident")),
        *([Item(f"{to_repair} to repair", "$warn")] if to_repair else []),
    ]


def stall_line(picture: FleetPicture, now_unix_s: float, width: int) -> Content | None:
    """Return a banner for the stalled job that exits first. A replay has no countdown."""
    names = [stall.job for stall in picture.stalls] or [j.name for j in picture.jobs if j.state == "standing"]
    if not names:
        return None
    text = f" STALLED  {short(names[0], _NAME_CELLS)}"
    for stall in picture.stalls[:1]:
        more = f" (and {plural(len(names) - 1, 'more job')})" if len(names) > 1 else ""
        fix = f":fix {short(stall.job, _NAME_CELLS)}{' (auto is off)' if stall.auto_off else ''}"
        text += f" {stall.countdown(now_unix_s)}{more}   {fix}   {stall.cause}"
    return Content.assemble((fitted(text, width), "bold reverse $bad"))


def _alarms(picture: FleetPicture) -> list[Item]:
    alarms = []
    if picture.health and picture.health.lag_s:
        alarms.append(f"CONTROLLER {picture.health.lag_s:.0f} s BEHIND")
    if scopes := sorted(set(chain.from_iterable(map(attrgetter("frozen"), picture.nodes.values())))):
        alarms.append(f"FROZEN: {short(' '.join(scopes), _NAME_CELLS)}")
    if picture.rollout and picture.rollout.state == "disarmed":
        alarms.append("AUTO DISARMED")
    return [badge(alarm, "warn") for alarm in alarms]


def _user(context: str, picture: FleetPicture) -> list[Item]:
    """Return who uses the console in which context, and what waits for them; nothing on a single machine."""
    if (team := picture.team) is None:
        return []
    pending = team.pending if team.caller.may(OPERATOR) else []
    waiting = sum(approval.who != team.caller.name for approval in pending)
    who = f"{short(team.caller.name, _NAME_CELLS)}@{short(context or LOCAL, _NAME_CELLS)}"
    role = role_text(team.caller.role, team.caller.tenant)
    return [Item(f"{who} ({role})"), *([badge(f"{waiting} TO :approve", "warn")] if waiting else [])]


def header_lines(left: list[Item], right: list[Item], width: int) -> list[Content]:
    """Lay the items out on one line, briefly if need be, or else on as many as they take."""
    for brief in (False, True):
        begin, end = _joined(left, brief=brief), _joined(right, brief=brief)
        if begin.cell_length + end.cell_length + 3 <= width:
            return [spread(begin, end, width)]
    rows: list[list[Item]] = [[]]
    for item in (*left[:1], *right, *left[1:]):  # a tiny screen shows only the first line
        if rows[-1] and _joined([*rows[-1], item]).cell_length >= width:
            rows.append([])
        rows[-1].append(item)
    return [Content(" ") + _joined(row) for row in rows]


def _joined(items: list[Item], *, brief: bool = False) -> Content:
    parts: list[str | tuple[str, str]] = []
    for item in items:
        if text := item.brief if brief and item.brief is not None else item.text:
            parts += [item.gap, (visible(text), item.style)]
    return Content.assemble(*parts[1:])


class Header(Bar):
    """The top of the screen. It grows by a line rather than lose an item."""

    DEFAULT_CSS = "Header.old { background: $blind; color: $background; text-style: bold; }"

    def __init__(self) -> None:
        super().__init__(id="top")
        self._picture = FleetPicture()
        self._summary: list[Item] = []

    def apply_change(self, change: Change) -> None:
        """Take an update. Nodes are counted again only if the result can differ."""
        self._picture = change.now
        now, before = (
            (p.rollout, p.health and p.health.lag_s, p.incidents, p.stalls, [job.state for job in p.jobs])
            for p in (change.now, change.before)
        )
        if change.touches("verdict", "devices", "frozen", "unmonitored") or now != before:
            self._summary = fleet_summary(change.now)

    def show_waiting(self, why: str) -> None:
        """Show that no update has arrived yet."""
        self._show([Item(f"no controller yet: {short(why, _WHY_CELLS) or 'connecting'}")], [])

    def show_ended(self, how: str) -> None:
        """Show that a launched job has ended. The views keep its last state."""
        self._show([badge("ENDED", "accent"), Item(how)], [Item("`gridctl digest` sums it up", brief="")])

    def show_replay(self, status: str, name: str) -> None:
        """Show a replay's position and the fleet at that time."""
        self._show([badge(status, "accent"), *self._summary], [Item(short(name, _WHY_CELLS), brief="")])

    def show_beside_replay(self, name: str) -> None:
        """Show that the view has the fleet's history as of now, although a replay is open."""
        self._show(
            [
                badge("HISTORY AS OF NOW", "warn"),
                Item(f"not the replay of {short(name, _NAME_CELLS)}; :live ends that"),
            ],
            [],
        )

    def show_live(
        self, preferences: Preferences, *, age_s: float, lost: str, armed_s: float, paused_s: float | None
    ) -> None:
        """Show the live fleet. `armed_s` is the time left; `paused_s`, the time since the view was paused."""
        health = self._picture.health
        assert health is not None
        name = Item(short(health.fleet, _NAME_CELLS), "bold $accent")
        left = [badge("SIMULATION", "accent") if preferences.simulated else name, *self._summary]
        if health.why_read_only:
            left.append(Item(f"controller: {health.why_read_only}", "$warn"))
        right = []
        if lost:
            unknown = Item("health unknown", gap=" ")
            left = [unknown if item.text == _ALL_HEALTHY else item for item in left]
            right.append(Item(f"STALE {age_s:.0f} s: {short(lost, _WHY_CELLS)}"))
        if paused_s is not None:
            right.append(badge(f"PAUSED {paused_s:.0f} s", "warn"))
        minutes, seconds = divmod(round(armed_s), 60)
        right += _user(preferences.context, self._picture)
        right.append(badge(f"ARMED {minutes}:{seconds:02}", "bad") if armed_s else Item("read-only"))
        if not lost:
            right.append(Item(f"{age_s:.0f} s old", "$dim", brief=""))
        banner = stall_line(self._picture, self._picture.t_unix_s + age_s, self.app.size.width)
        self._show(left, right, stale=bool(lost), banner=banner)

    def _show(
        self, left: list[Item], right: list[Item], *, stale: bool = False, banner: Content | None = None
    ) -> None:
        width, height = self.app.size
        lines = header_lines(left, right, width)[: max(1, height // _SCREEN_SHARE)]
        lines = [banner, *lines] if banner else lines
        self.set_class(stale, "old")
        self.show_lines([Content(line.plain) for line in lines] if stale else lines)  # nothing stale is green
