"""One simulated job: its machines, each with a launcher that runs the same line."""

import contextlib
from pathlib import Path

from gridagent.wire.levels import CHECKPOINT, RESTART
from gridagent.wire.levels import SESSION as SESSION_FRAMEWORK
from gridctl.common import shared_files
from gridctl.common.job_folder import JOBS, JobFolder, Term
from gridctl.launch import jobs, main
from gridctl.launch.arrival import Arrival
from gridctl.launch.gathering import Launch
from gridctl.launch.notices import LaunchFailed
from gridctl.launch.records import Applicant
from gridctl.launch.request import Master, Place
from gridctl.launch.script import Script as Command
from support.simulation import keeping, seams
from support.simulation.clock import CLOCK, Process
from support.simulation.keeping import BUCKET, FOLDER, NODE
from support.simulation.machine import LOG, Machine, Volume
from support.simulation.script import LIVE, SESSION, Script, Training

#: The default of `gridctl launch`.
_SECRET = "known to all nodes"
_RESTARTS_MAX = "100"


class Job:
    """The only job of its process. `nodes` train, and the `keeper` of the job's folder is as in `keeping`."""

    def __init__(
        self, folder: Path, seed: int, script: Script, *, nodes: int, spares: int, keeper: str = FOLDER
    ) -> None:
        (folder / "out").mkdir()
        self.world = seams.World(folder, Training(script, folder / "out"))
        self.volume = Volume()
        self.keeper = keeper
        self.folder = JobFolder(self._top_of("n0") / JOBS / "train")  #: see `read_bucket`
        self.nodes = nodes
        self.spares = spares
        self.start_number = 1
        self.earlier_terms = 0
        self.has_been_harmed = False
        self.has_ended = False  #: so that no node is replaced any more
        self.seated: set[str] = set()
        self.last_lines: list[str] = []  #: the summaries that the launchers have printed
        seams.begin(seed)
        self.bucket = keeping.Bucket() if keeper == BUCKET else None
        self.world.bucket = self.bucket

    def _top_of(self, machine: str) -> Path:
        return self.world.folder / (".gridctl" if self.keeper == FOLDER else f".gridctl-{machine}")

    def read_bucket(self) -> None:
        """Make `folder` what a laptop would find in the job's bucket now."""
        log = self.bucket.open_log(keeping.URL, _SECRET)
        top = self._top_of("laptop")
        top.mkdir()
        log.download(top, *log.newest())
        self.folder = JobFolder(top / JOBS / self.folder.name)

    def start(self) -> None:
        for index in range(self.nodes + self.spares):
            self.add_machine(index)

    def forget_start(self) -> None:
        """Prepare for the job's next start, on new machines."""
        training = self.world.training
        for record in (training.ranks, training.stepped, training.writes, self.seated, self.last_lines):
            record.clear()
        self.start_number += 1
        self.earlier_terms = shared_files.newest(self.folder.terms)
        self.has_ended = False

    def add_machine(self, index: int) -> None:
        if self.keeper == NODE and self.world.machines and not index:
            return  # a new master begins another job
        machine = Machine(f"n{len(self.world.machines)}", self.volume, index)
        self.world.machines[machine.name] = machine
        machine.launcher = Process("launcher", machine, lambda: self._launch(machine))
        machine.launcher.on_exit.append(lambda: self._note_exit(machine))

    def wait(self, length_s: float) -> None:
        """Let time pass, unless the job ends first."""
        until_s = CLOCK.monotonic_s() + length_s
        while not self.has_ended and (left_s := until_s - CLOCK.monotonic_s()) > 0:
            CLOCK.sleep(min(left_s, 10.0))

    def members(self) -> list[Machine]:
        """Return the machines whose launchers run."""
        return [machine for machine in self.world.machines.values() if machine.launcher.status is None]

    def controllers(self) -> list[Process]:
        return [one.process for one in self.world.controllers.values() if one.process.status is None]

    def processes(self) -> list[Process]:
        found = [machine.launcher for machine in self.members()]
        for process in found:
            found += [child for child in process.children if child.status is None]
        return found

    def _note_exit(self, machine: Machine) -> None:
        machine.left_s = CLOCK.monotonic_s()
        LOG.note(f"the launcher on {machine.name} exits with {machine.launcher.status}")
        if not any(one.name in self.seated for one in self.members()):
            self.has_ended = True

    def _launch(self, machine: Machine) -> int:
        """Do what `gridctl launch` does once it has read its command line."""
        script = self.world.training.script
        framework = SESSION_FRAMEWORK if script.has_session else ""
        words = ["python", "train.py"]
        group = "group" if self.nodes + self.spares > 1 else ""
        launch = Launch(
            ports=seams.launcher_ports(self.world),
            top=self._top_of(machine.name),
            bucket=keeping.URL if self.keeper == BUCKET else "",
            place=Place(nodes=self.nodes, spares=self.spares, index=machine.index, group=group, join_s=600.0),
            script=Command(
                command=words, name="train", files={}, variables={}, framework=framework, python="python"
            ),
            wish=jobs.Wish(),
            ranks_per_node=script.world_size // self.nodes,
            master_addr="",
            master_port=0,
            notify="",
            protect={SESSION: CHECKPOINT, LIVE: LIVE}.get(script.kind, RESTART),
        )
        shape = self.nodes, self.spares, launch.ranks_per_node
        address = {"host": machine.name, "address": machine.name, "port": 1}
        own = Applicant(token=CLOCK.token_hex(8), index=machine.index, shape=shape, **address)
        options = main.Options(command=words, folder=launch.top, restarts={"--max-restarts": _RESTARTS_MAX})
        signals = seams.Signals()
        master = Master("n0", 29500, True, "job") if group and self.keeper == NODE else None
        secret = _SECRET if master or launch.bucket else ""
        arrival = Arrival(launch, own, master, secret, lambda: bool(signals.ending) or self.has_ended)
        with contextlib.closing(arrival):
            return self._run(machine, options, arrival, signals)

    def _run(self, machine: Machine, options: main.Options, arrival: Arrival, signals: seams.Signals) -> int:
        try:
            jobs.prepare_folder(arrival.launch.top)
            seated = arrival.wait()
            seat = getattr(seated, "seat", seated)
            if seat is None or not seat.job or seat.start > self.start_number or seat.job != self.folder.name:
                LOG.note(f"has no seat in this start: {seat}")
                self.has_ended |= bool(seat and seat.job)  # the next start is another simulation's
                if seat and seat.job == self.folder.name:  # its leader, by whom this start learns of it
                    term = self.folder.term_file(self.world.files.newest(self.folder.terms) + 1)
                    self.world.files.claim(term, Term(start=seat.start, node=seat.node))
                return 1
            node = main.prepare_node(
                options, arrival.launch, seated, signals, secret=_SECRET * (self.keeper == NODE)
            )
        except (OSError, LaunchFailed) as error:
            LOG.note(f"cannot join: {error}")
            return 1
        self.seated.add(machine.name)
        machine.seated_s = CLOCK.monotonic_s()
        ending = node.run()
        LOG.note(f"ends: {ending.verdict}: {ending.why}")
        self.last_lines += ending.digest[:1]
        return ending.status
