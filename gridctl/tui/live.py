"""The half of the console that gets data: the live feed or a replay, pausing, and calls to the controller."""

from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, TypeVar

from gridctl.errors import GridctlError, Refused, UsageError
from gridctl.model.display.live import FleetPicture, Live
from gridctl.tui.data.feed import Feed, KeyPriority, Lost, Received, in_thread
from gridctl.tui.data.replay import Player
from gridctl.tui.frame.header import Header
from gridctl.tui.frame.stage import Stage
from gridctl.tui.settings.preferences import Connection, Preferences
from gridctl.tui.terminal.screen_diff import ScreenDiffApp
from gridctl.tui.views.base import Change

if TYPE_CHECKING:
    from gridctl.client.api import Client

T = TypeVar("T")

#: Updates arrive once a second; data older than this is marked stale.
STALE_S = 3.0
NO_REPLAY = "no replay is open: :replay FILE or :replay INCIDENT"


class LiveApp(ScreenDiffApp, inherit_bindings=False):
    """Keeps the header and the views up to date. See `ConsoleApp` for the arguments."""

    def __init__(
        self,
        listen: Callable[[], Iterator[Live]],
        client: "Callable[[], Client]",
        preferences: Preferences,
        player: Player | None,
        clock: Callable[[], float],
    ) -> None:
        super().__init__()
        self.client, self.preferences, self.player, self.clock = client, preferences, player, clock
        self.picture = FleetPicture()  #: what the views show
        self.lost = ""  #: why updates have stopped
        self._has_job_ended = False  #: while `lost`, whether the reason is the end of a launched job
        self._withheld: FleetPicture | None = None  #: the latest state, while the views are paused
        self._opening: object = None  #: stands for the replay that was last asked for, until it is open
        self._attaching: object = None  #: likewise, for the job that was last asked for
        self._updated_s = self._paused_at_s = 0.0
        self._listen, self._key_priority = listen, KeyPriority()
        self._feed = self._new_feed()
        # Kept as attributes, not queried: they are still updated during shutdown.
        self._header, self._stage = Header(), Stage()

    def say(self, text: str) -> None:
        """Show a message."""
        raise NotImplementedError

    def show_age(self) -> None:
        """Update the header and the footer."""
        raise NotImplementedError

    def _show_error(self, error: GridctlError) -> None:
        self.say(str(error))

    def post_display_hook(self) -> None:
        self._key_priority.painted()

    def on_unmount(self) -> None:
        self._end_feed()

    # Updates

    def _new_feed(self) -> Feed:
        """Create the feed. A player's updates are responses to keys, so typing does not delay them."""
        return Feed(self, self.player.listen) if self.player else Feed(self, self._listen, self._key_priority)

    def _end_feed(self) -> None:
        self._feed.end()
        if self.player:
            self.player.end()

    def _follow(self, player: Player | None) -> None:
        """Take all further updates from this player, or (None) from the controller."""
        self._restart_feed(player)

    def _restart_feed(self, player: Player | None) -> None:
        self._end_feed()
        self.player, self.picture, self.lost, self._withheld = player, FleetPicture(), "", None
        self._feed = self._new_feed()
        self._feed.start()

    def on_received(self, update: Received) -> None:
        # During shutdown the views have lost their styles, and can no longer paint.
        if update.feed is not self._feed or not self.is_running:
            return
        change = Change.by(update.line, self._withheld or self.picture, was_stale=bool(self.lost))
        self.lost, self._updated_s = "", self.clock()
        self._header.apply_change(change)
        if self.paused:
            self._withheld = change.now
        else:
            self._show_change(change)
        self.show_age()

    def _show_change(self, change: Change) -> None:
        self.picture = change.now
        for view in self._stage.views:
            view.apply_change(change)

    def on_lost(self, lost: Lost) -> None:
        if lost.feed is not self._feed or not self.is_running:
            return
        self.lost = lost.why
        self._has_job_ended = lost.has_job_ended
        for view in self._stage.views:
            view.lost()
        self.show_age()

    @property
    def age_s(self) -> float:
        """Return the seconds since the last update."""
        return self.clock() - self._updated_s

    @property
    def ended(self) -> str:
        """Return how the launched job has ended that the console is attached to; "" if it has not."""
        if self.player:
            return ""
        return self.preferences.ended or (self.lost if self._has_job_ended else "")

    def attach(self, job: str, then: Callable[[], None]) -> None:
        """Take all further data from this job of the folder, and then call `then`."""
        if (connect := self.preferences.attach) is None:
            return
        token = self._attaching = object()

        def attached(connection: Connection) -> None:
            if self._attaching is not token:
                return
            if connection.client is not self.client:
                self._listen, self.client, self.preferences = connection
                self._restart_feed(None)
            then()

        in_thread(self, lambda: connect(job), attached, self._show_error)

    def _show_header(self, armed_s: float, *, replayable: bool) -> None:
        if self.ended:
            self._header.show_ended(self.ended)
        elif self.picture.health is None:
            self._header.show_waiting(self.lost)
        elif self.player and not replayable:
            self._header.show_beside_replay(self.player.name)
        elif self.player:
            self._header.show_replay(self.player.status_text, self.player.name)
        else:
            if self.age_s > STALE_S and not self.lost:
                self.on_lost(Lost(self._feed, "no updates from the controller"))
            paused_s = self.clock() - self._paused_at_s if self.paused else None
            self._header.show_live(
                self.preferences, age_s=self.age_s, lost=self.lost, armed_s=armed_s, paused_s=paused_s
            )

    def ask(
        self,
        call: "Callable[[Client], T]",
        then: Callable[[T], None],
        on_error: Callable[[GridctlError], None] | None = None,
        *,
        needs_controller: bool = True,
    ) -> None:
        """Call the controller in a thread. `then` gets the result, `on_error` an error (default: show it).

        Without `needs_controller`, the call gets a client that is good only for its home.
        """
        on_error = on_error or self._show_error
        if self.replaying:
            error = Refused("read-only", "controller queries are not available in a replay")
            self.call_later(on_error, error)
            return

        def call_controller() -> T:
            from gridctl.client.api import Client

            home = None if needs_controller else self.preferences.home
            with Client(home) if home else self.client() as client:
                return call(client)

        in_thread(self, call_controller, then, on_error)

    # Pausing

    @property
    def paused(self) -> bool:
        """Return whether updates are withheld from the views. The header still gets them."""
        return self._withheld is not None

    def action_pause(self) -> None:
        """Pause or resume the replay, or the live view."""
        if self.player:
            self.player.pause()
        elif self.paused:
            self.resume()
        elif self.picture.health:
            self._withheld, self._paused_at_s = self.picture, self.clock()
        self.show_age()

    def resume(self) -> None:
        """Bring paused views up to date."""
        if latest := self._withheld:
            self._withheld = None
            self._show_change(Change.between(self.picture, latest))
            self.show_age()

    # Replay

    @property
    def replaying(self) -> str:
        """Return the name of the recording being replayed, or "" if the view is live."""
        return self.player.name if self.player else ""

    def replay(self, what: str) -> None:
        """Replay a recording: a file, or the stored data of an incident."""
        if not what:
            raise UsageError("usage: :replay FILE or :replay INCIDENT")
        self.say(f"opening {what} ...")
        token = self._opening = object()

        def opened(answer: Player | GridctlError) -> None:
            if self._opening is token:
                self._opening = None
                self._follow(answer) if isinstance(answer, Player) else self._show_error(answer)
            elif isinstance(answer, Player):
                answer.close()

        in_thread(self, lambda: self.preferences.play(what), opened, opened)

    def live(self) -> None:
        """Return to the live fleet, and drop a replay that is still opening."""
        if self._opening:
            self._opening = None
            self.say("replay cancelled")
        if self.player:
            self._follow(None)

    def seek(self, to: str) -> None:
        """Jump to another time in the replay. Raises `UsageError`."""
        if not self.player:
            raise UsageError(NO_REPLAY)
        self.player.seek(to)

    def action_pace(self, by: int) -> None:
        """Change the replay's speed."""
        if self.player:
            self.player.faster(by)
            self.show_age()
        else:
            self.say(NO_REPLAY)

    def action_event(self, by: int) -> None:
        """Jump to the next or previous finding or decision."""
        if self.player:
            self.player.event(by)
        else:
            self.say(NO_REPLAY)
