"""Handle the agent's handover commands. A `Driver` runs each handover."""

import codecs
import threading
from collections.abc import Callable
from typing import Any

import msgspec

from gridagent import wire
from gridagent.common.local.environment import hold_s
from gridagent.common.notice import print_notice
from gridagent.train.collectives import sockets
from gridagent.train.errors import HandoverError
from gridagent.train.handover.driver import Driver
from gridagent.train.handover.events import Refuse
from gridagent.train.handover.parts import SessionParts
from gridagent.train.proof.proving import PURPOSE
from gridagent.train.rank.exit import end_process, end_soon, requeue
from gridagent.train.state.hashes import known_hashes
from gridagent.train.transport.channels import MEET_TIMEOUT_S
from gridagent.train.transport.encrypted import KeyPair

#: A source receives Commit within this time after the others resume, or it is not frozen at all.
_COMMIT_S = 10.0


def check_spare_handover(spare: wire.Specialise | None, args: dict[str, Any]) -> None:
    """Raise `HandoverError` unless `spare` was specialised for the handover that wants to retire it.

    A spare holds no rank while it warms up for one handover. Another handover, which failed to get this
    spare, must not retire it.
    """
    handover = str(args.get("handover", ""))
    if spare is None:
        raise HandoverError(f"this spare was not specialised for handover {handover}: it stays parked")
    if spare.handover != handover:
        raise HandoverError(f"this process was specialised for handover {spare.handover}, not {handover}")


class Handovers:
    """Handlers of the agent's handover commands. At most one handover is live at a time."""

    def __init__(self, parts: SessionParts) -> None:
        self._parts = parts
        self._runtime = parts.runtime
        self._driver: Driver | None = None
        KeyPair()  # the first calls cost 20 ms: make them now, not while a job is stalled
        known_hashes()
        codecs.lookup("idna")  # imported on the first connection to an address
        self._changed = threading.Condition()
        self.handlers: dict[str, Callable[[dict[str, Any]], Any]] = {
            "open": self._open,
            "meet": self._meet,
            "join": self._join,
            "cut": self._cutover,
            "abort": self._abort,
            "release": self._release,
            "retire": self._retire,
            "interrupt": self._interrupt,
        }

    # Called by the training thread.

    def reached(self, step: int) -> None:
        """Report that the training thread is blocked before `step`."""
        driver = self._driver
        if driver is None or not driver.live:  # dropped in this very moment
            self._runtime.mailbox.cancel_stop()
        else:
            driver.reached(step)

    def refuse(self, why: str) -> None:
        """Report that this process cannot take part in the handover."""
        if self._driver is not None:
            self._driver.post("member", Refuse(why))

    # Called by the driver's thread.

    def schedule_exit(self, bound_s: float) -> None:
        """Schedule the exit of a source once the new generation runs and no rollback is possible.

        The controller releases it after watching the next steps. Otherwise it exits by itself after
        `bound_s`, since it holds nothing that is still needed.
        """
        timer = threading.Timer(bound_s, self._exit_unreleased, args=(bound_s,))
        timer.daemon = True
        timer.start()

    def keep_standby(self) -> None:
        """Keep an untouched standby after a dropped takeover, so that the next takeover can use it.

        The standby exits unless another handover begins within `hold_s()`, the time that stalled ranks wait.
        """
        timer = threading.Timer(hold_s(), self._exit_if_unused, args=(self._driver,))
        timer.daemon = True
        timer.start()

    def _exit_if_unused(self, last: Driver | None) -> None:
        if self._driver is last:
            end_process(self._runtime, "retired", 0)

    def _exit_unreleased(self, bound_s: float) -> None:
        print_notice(
            f"rank {self._runtime.rank} has moved, but its old process was not released"
            f" within {bound_s:g} s: exiting"
        )
        end_process(self._runtime, "released", 0)

    # Called by threads of the link.

    def _start(self, driver: "Driver") -> None:
        with self._changed:
            if self._driver is not None and self._driver.live:
                if self._driver.handover == driver.handover:
                    raise HandoverError(f"handover {driver.handover} is already prepared in this process")
                raise HandoverError(f"handover {self._driver.handover} is in progress in this process")
            self._driver = driver
            self._changed.notify_all()

    def _get(self, handover: str, wait_s: float = 0.0) -> "Driver":
        with self._changed:
            self._changed.wait_for(
                lambda: self._driver is not None and self._driver.handover == handover, timeout=wait_s
            )
            if self._driver is None or self._driver.handover != handover:
                raise HandoverError(f"handover {handover} is not known to this process")
            return self._driver

    def _open(self, args: dict[str, Any]) -> Any:
        request = msgspec.convert(args, wire.HandoverOpen)
        self._check_generation(request.epoch_from)
        driver = Driver(
            self._parts, self, request.handover, request.epoch_from, request.members, request.ttl_s
        )
        offer = driver.open_as_coordinator()
        try:
            self._start(driver)
        except HandoverError:
            driver.drop()
            raise
        return wire.plain(offer)

    def _meet(self, args: dict[str, Any]) -> Any:
        request = msgspec.convert(args, wire.MeetRequest)
        if request.purpose == "shadow":
            return wire.plain(self._parts.standbys.meet(request))
        if request.purpose == PURPOSE:
            return wire.plain(self._parts.proofs.meet(request))
        return wire.plain(self._get(request.handover, wait_s=MEET_TIMEOUT_S).meet(request))

    def _join(self, args: dict[str, Any]) -> Any:
        request = msgspec.convert(args, wire.HandoverJoin)
        self._check_generation(request.epoch_from)
        if request.me.session != request.chair.session:
            if request.me not in request.members:  # the short list that all survivors get
                request = msgspec.structs.replace(request, members=[*request.members, request.me])
            driver = Driver(
                self._parts, self, request.handover, request.epoch_from, request.members, request.ttl_s
            )
            self._start(driver)
        else:
            driver = self._get(request.handover)
            # The coordinator must wait for all members, so it needs the full list.
            request = msgspec.structs.replace(request, members=driver.members)
        try:
            found = driver.join(request)
        except Exception as error:  # also what the script's own loader raises
            driver.drop()
            raise HandoverError(f"cannot join handover {request.handover}: {error}") from error
        modules = self._runtime.state.modules.values()
        unverified = (
            self._runtime.registry.recording.unverified(modules) if request.me.role == "target" else []
        )
        return wire.plain(msgspec.structs.replace(found, unverified=[*found.unverified, *unverified]))

    def _check_generation(self, generation: int) -> None:
        if self._parts.standbys.follower is not None:  # other ranks may have moved since it warmed up
            self._runtime.generation = generation
        if generation != self._runtime.generation:
            raise HandoverError(
                f"this process is in generation {self._runtime.generation}, not {generation}: make a new plan"
            )
        if self._runtime.frozen:
            raise HandoverError("this process has handed over its rank and is frozen")

    def _cutover(self, args: dict[str, Any]) -> Any:
        request = msgspec.convert(args, wire.HandoverCut)
        return wire.plain(self._get(request.handover).run_cutover(request))

    def _abort(self, args: dict[str, Any]) -> Any:
        self._get(str(args["handover"])).cancel(str(args.get("reason", "aborted")))
        return {}

    def freeze(self) -> None:
        """Mark this process as having given its rank away."""
        with self._changed:
            self._runtime.frozen = True
            self._changed.notify_all()

    def _release(self, args: dict[str, Any]) -> Any:
        driver = self._driver
        if driver is not None and driver.handover == args.get("handover"):
            # The others resume without waiting for the old process, so the release may arrive before Commit.
            with self._changed:
                self._changed.wait_for(lambda: self._runtime.frozen, timeout=_COMMIT_S)
        if not self._runtime.frozen:
            raise HandoverError("this process holds its rank: only a frozen source can be released")
        print_notice(f"rank {self._runtime.rank} has moved to another process; this one is exiting")
        end_soon(self._runtime, "released")
        return {}

    def _interrupt(self, args: dict[str, Any]) -> Any:
        runtime = self._runtime
        if not self._parts.attempts.enabled:
            raise HandoverError(
                "the rank's steps do not run as attempts: the job would exit instead of stalling"
            )
        if runtime.step > int(args["step"]) + 1:
            raise HandoverError(f"the rank is not hung: it has reached step {runtime.step}")
        if not self._parts.attempts.broken:
            sockets.sever(sockets.for_groups(group.inner for group in self._runtime.registry.groups()))
        return {}

    def requeue(self, args: dict[str, Any]) -> Any:
        """Handle the command of that name, which a rank follows at any level."""
        threading.Timer(0.2, requeue, args=(self._runtime, str(args["why"]))).start()  # after the reply
        return {}

    def _retire(self, args: dict[str, Any]) -> Any:
        check_spare_handover(self._runtime.spare, args)
        if self._runtime.is_owner or self._runtime.frozen:
            raise HandoverError("this process is not a spare: it holds or held a rank")
        end_soon(self._runtime, "retired")
        return {}
