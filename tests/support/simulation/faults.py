"""What a seed does to its job: faults, and troubles that would not disturb it under torchrun."""

import contextlib
import random
import signal
from dataclasses import dataclass

from support.simulation.clock import CLOCK, Event, Thread
from support.simulation.job import Job
from support.simulation.machine import AGENT, IDLE_DELAY_S, LOG, RANKS, RUNNERS

#: Each name is that of a method of `Faults`. These touch only gridctl's own parts, or pause all alike.
HARMLESS = (
    *("cut_agent", "cut_control", "stall_mount", "stall_mounts", "fill_folder", "exceed_quota"),
    *("kill_agent", "kill_controller", "load_cores", "suspend_job", "lose_spare"),
)
HARMFUL = (
    *("kill_rank", "kill_rank", "raise_error", "stop_rank", "kill_runner", "hang_rank", "deadlock"),
    *("lose_node", "lose_node", "lose_leader", "lose_leader", "cut_node", "evict_node"),
)
PREEMPT = "preempt"


@dataclass
class Episode:
    """One fault, from its beginning until its cause has gone."""

    name: str
    began_s: float
    ended_s: float = float("inf")
    machine: str = ""

    @property
    def is_harmful(self) -> bool:
        return self.name not in HARMLESS


class Faults:
    """Each fault runs in a thread of its own, until it is over. False: it had nothing to strike."""

    def __init__(self, job: Job, chance: random.Random) -> None:
        self.episodes: list[Episode] = []
        self._job = job
        self._chance = chance
        self._training = job.world.training
        self._records_left = 0
        self._has_records = Event()
        job.world.on_record = self._count_record

    def begin(self, name: str, **options) -> Thread:
        def run() -> None:
            episode = Episode(name, CLOCK.now_s)
            self.episodes.append(episode)
            if getattr(self, name)(episode, **options) is False:
                self.episodes.remove(episode)
            episode.ended_s = CLOCK.now_s

        thread = Thread(run)
        thread.start()
        return thread

    def wait_for_records(self, count: int, timeout_s: float) -> None:
        """Return once the controller has journaled so many records, which is at some point of a recovery."""
        self._records_left = count
        self._has_records.clear()
        self._has_records.wait(timeout_s)

    def _count_record(self) -> None:
        self._records_left -= 1
        if not self._records_left:
            self._has_records.set()
            CLOCK.wait(0.003)  # as long as a record takes to reach the disk

    def _length_s(self, length_s: float | None) -> float:
        return length_s or self._chance.choice((3, 10, 25, 50, 120, 240)) * self._chance.uniform(0.7, 1.3)

    def _choose(self, episode: Episode, candidates: list, machine_of=lambda one: one):
        if not candidates:
            return None
        chosen = self._chance.choice(candidates)
        episode.machine = machine_of(chosen).name
        LOG.note(f"FAULT {episode.name} on {episode.machine}")
        return chosen

    def _choose_rank(self, episode: Episode, machine=None):
        ranks = [rank for rank in self._training.living() if machine in (None, rank.machine)]
        if rank := self._choose(episode, ranks, lambda rank: rank.machine):
            rank.was_struck = True
        return rank

    @contextlib.contextmanager
    def _noted(self, episode: Episode):
        LOG.note(f"FAULT {episode.name} begins")
        yield
        LOG.note(f"FAULT {episode.name} is over")
        self._training.wake()

    def _cut(self, episode: Episode, traffic: tuple[str, ...], length_s: float | None, machine=None):
        if (machine := self._choose(episode, [machine] if machine else self._job.members())) is None:
            return False
        with self._noted(episode):
            machine.cuts += traffic
            CLOCK.sleep(self._length_s(length_s))
            for one in traffic:
                machine.cuts.remove(one)
        return True

    # Harmless ones.

    def cut_agent(self, episode, length_s=None, machine=None):
        return self._cut(episode, (AGENT,), length_s, machine)

    def cut_control(self, episode, length_s=None, machine=None):
        return self._cut(episode, (AGENT, RUNNERS), length_s, machine)

    def stall_mount(self, episode, length_s=None, machine=None):
        if (machine := self._choose(episode, [machine] if machine else self._job.members())) is None:
            return False
        with self._noted(episode):
            machine.mount.stall()
            CLOCK.sleep(self._length_s(length_s))
            machine.mount.thaw()
        return True

    def stall_mounts(self, episode, length_s=None):
        if bucket := self._job.bucket:
            with self._noted(episode):
                bucket.stalls += 1
                CLOCK.sleep(self._length_s(length_s))
                bucket.stalls -= 1
            return
        machines = self._job.members()
        with self._noted(episode):
            for machine in machines:
                machine.mount.stall()
            CLOCK.sleep(self._length_s(length_s))
            for machine in reversed(machines):  # clients never come back at the same moment
                machine.mount.thaw()
                CLOCK.sleep(self._chance.uniform(0, 4))

    def fill_folder(self, episode, length_s=None):
        with self._noted(episode):
            self._job.volume.full += 1
            CLOCK.sleep(self._length_s(length_s))
            self._job.volume.full -= 1

    def exceed_quota(self, episode, length_s=None):
        with self._noted(episode):
            self._job.volume.over_quota += 1
            CLOCK.sleep(self._length_s(length_s))
            self._job.volume.over_quota -= 1

    def kill_agent(self, episode):
        machine = self._choose(episode, [one for one in self._job.members() if one.agent])
        return bool(machine) and machine.agent.process.send_signal(signal.SIGKILL)

    def kill_controller(self, episode):
        process = self._choose(episode, self._job.controllers(), lambda one: one.machine)
        return bool(process) and process.send_signal(signal.SIGKILL)

    def load_cores(self, episode):
        machines = self._job.members()
        with self._noted(episode):
            for machine in machines:
                machine.delay_s = self._chance.uniform(0.05, 0.4)
            CLOCK.sleep(self._length_s(None))
            for machine in machines:
                machine.delay_s = IDLE_DELAY_S

    def suspend_job(self, episode, length_s=None):
        """As `scontrol suspend` does."""
        processes = [one for one in self._job.processes() if not one.is_stopped]
        with self._noted(episode):
            for process in processes:
                process.send_signal(signal.SIGSTOP)
            CLOCK.sleep(self._length_s(length_s))
            for process in processes:
                process.send_signal(signal.SIGCONT)

    def lose_spare(self, episode, **options):
        used = {rank.machine for rank in self._training.living()}
        is_whole = len(self._training.living()) == self._training.script.world_size
        spares = [machine for machine in self._job.members() if machine not in used]
        return is_whole and not self._job.has_been_harmed and self._lose(episode, spares, **options)

    # Harmful ones.

    def kill_rank(self, episode, machine=None):
        rank = self._choose_rank(episode, machine)
        return bool(rank) and rank.process.send_signal(signal.SIGKILL)

    def stop_rank(self, episode):
        rank = self._choose_rank(episode)
        return bool(rank) and rank.process.send_signal(signal.SIGSTOP)

    def kill_runner(self, episode, machine=None):
        rank = self._choose_rank(episode, machine)
        return bool(rank) and rank.process.parent.send_signal(signal.SIGKILL)

    def _doom(self, episode, fate: str):
        if (rank := self._choose_rank(episode)) is None:
            return False
        rank.fate = fate
        return True

    def raise_error(self, episode):
        return self._doom(episode, "raise")

    def hang_rank(self, episode):
        return self._doom(episode, "hang")

    def deadlock(self, episode):
        return self._training.script.world_size > 1 and self._doom(episode, "deadlock")

    def _lose(self, episode, machines: list, *, is_silent=None, delay_s=None):
        if (machine := self._choose(episode, machines)) is None:
            return False
        machine.is_on = False
        machine.is_silent = self._chance.random() < 0.5 if is_silent is None else is_silent
        machine.launcher.send_signal(signal.SIGKILL)
        self._replace(machine, delay_s)
        return True

    def _replace(self, machine, delay_s=None) -> None:
        CLOCK.sleep(delay_s or self._chance.choice((5, 20, 40, 200)))
        if not self._job.has_ended:
            self._job.add_machine(machine.index)

    def lose_node(self, episode, machine=None, **options):
        return self._lose(episode, [machine] if machine else self._job.members(), **options)

    def lose_leader(self, episode, **options):
        return self._lose(episode, [process.machine for process in self._job.controllers()], **options)

    def lose_follower(self, episode, **options):
        leading = [process.machine for process in self._job.controllers()]
        with_ranks = [rank.machine for rank in self._training.living() if rank.machine not in leading]
        return self._lose(episode, with_ranks, **options)

    def cut_node(self, episode, length_s=None, machine=None):
        return self._cut(episode, (AGENT, RUNNERS, RANKS), length_s, machine)

    def evict_node(self, episode):
        """SIGTERM for one node alone, and SIGKILL after a grace."""
        if (machine := self._choose(episode, self._job.members())) is None:
            return False
        machine.launcher.send_signal(signal.SIGTERM)
        machine.launcher.ended.wait(90.0)
        machine.is_on = False
        machine.launcher.send_signal(signal.SIGKILL)
        self._replace(machine)
        return True

    def preempt(self, _episode):
        LOG.note("FAULT preempt")
        self._job.has_ended = True
        for machine in self._job.members():
            machine.launcher.send_signal(signal.SIGTERM)
            CLOCK.sleep(self._chance.uniform(0, 0.3))
