"""Process-wide state of a training process: standalone, a live rank with an agent, or a spare."""

import os
import threading
import uuid
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from msgspec.structs import replace

from gridagent import wire
from gridagent.common.local.agent_link import Link
from gridagent.common.local.environment import initial_environment, seat_from_environment, variable_digests
from gridagent.common.local.program import own_program, own_program_key, own_roots
from gridagent.common.read_variables import patterns_read_by
from gridagent.node.users.names import own_uid, session_of
from gridagent.train.collectives.group import GroupRegistry
from gridagent.train.collectives.startup import StartupRecording
from gridagent.train.common import gpu_choice
from gridagent.train.common.code_digest import AGENT_CODE, script_digest, script_sources
from gridagent.train.injected import START_UP
from gridagent.train.rank.numerics import numeric_facts
from gridagent.wire import levels
from gridagent.wire.quorum import is_wanted

_VARIABLES_MAX = 4096


@dataclass
class Startup:
    """How the script's start went."""

    warm: threading.Event = field(default_factory=threading.Event)
    failed: str = ""  #: why a spare's script ended before it was warm
    parked_s: float = 0.0  #: the age of a spare's process when it got its rank's command
    took_s: float = 0.0  #: from the start of the script to the end of its first step


class Identity:
    """What the process tells its agent about itself. All but `session_id` changes, so keep no copy."""

    def __init__(self, recording: StartupRecording) -> None:
        self._recording = recording
        self.session_id = session_of(own_uid(), uuid.uuid4().hex[:16])
        self.run_key = ""  #: of the framework's run that it has begun last: see `run_keys.py`
        self.script = ""  #: digest of the script; "" before there is a session
        #: Digests of the script's environment variables, see `gridagent.common.local.environment`.
        self.environment = variable_digests(initial_environment())
        self.named_variables: set[str] = set()  #: those that the script's own code names
        self.seat = replace(seat_from_environment(os.environ), keyed_store=True, program=own_program_key())
        self.program, self.roots = own_program(), own_roots()

    def variables_read(self) -> list[str] | None:
        """Return `SessionReport.variables_read`."""
        if (seen := START_UP.reads.names) is None:
            return None
        names = sorted(filter(str.isascii, {*seen, *self.named_variables}))
        return names if len(names) <= _VARIABLES_MAX else None

    def gpus(self) -> list[int]:
        """Return the likely index of its GPU on the node; [] without one."""
        return gpu_choice.guess_node_indices(self.seat.gpu) if self.seat.gpu else []

    def use_gpu(self, gpu: wire.Gpu | None) -> None:
        """Note the GPU that this process has, for its next hello."""
        self.seat = replace(self.seat, gpu=gpu)

    def take_over(self, launch: Mapping[str, str]) -> None:
        """Update the environment digests with the rank's variables, which the script will also see."""
        own = initial_environment()
        self.environment = None if own is None else variable_digests({**own, **launch})

    def join_job(self) -> None:
        """Note where the job was started, once this spare has the rank's variables."""
        job = seat_from_environment(os.environ)
        self.seat = replace(
            self.seat, home=job.home, requeues=job.requeues, borrowed=job.borrowed, pool=False
        )

    def facts(self) -> dict[str, str]:
        """Return what a spare must share with the rank it takes over: code digests and numeric settings."""
        run = self._recording.run
        return {
            **numeric_facts(self.seat.gpu.index if self.seat.gpu else None),
            "agent_code": AGENT_CODE,
            **({"script": self.script + (f"/run-{run + 1}" if run else "")} if self.script else {}),
        }


class Context:
    """All that outlasts a session. `park` fills in the spare's fields before the user's script starts."""

    def __init__(self) -> None:
        self.level = levels.level_of(os.environ)  #: fixed at import, which is when torch is patched or not
        self.registry = GroupRegistry()
        self.identity, self.startup = Identity(self.registry.recording), Startup()
        self.link: Link | None = None
        self.spare: wire.Specialise | None = None
        self.session: Any = None  #: the one `Session` of the process
        self.last_run: Any = None  #: the `Runtime` of the last training run that it ended as its rank
        self.is_catching_up = False  #: it has skipped a run, and not reached the job's present one yet

    @property
    def is_live(self) -> bool:
        """Whether the process may have gridagent's process groups, and all that needs them."""
        return self.level == levels.LIVE

    @property
    def agent_socket(self) -> str:
        """The path of the agent's socket; "" if there is no agent, or the level has no use for one."""
        if self.level == levels.RESTART:
            return ""
        return os.environ.get("GRIDAGENT_SOCKET", "")

    @property
    def takes_quorum_steps(self) -> bool:
        """Whether the job does. Below the level `live`, its steps are synchronous whatever it asks for."""
        return self.is_live and is_wanted(os.environ)

    @property
    def needs_forwarding_groups(self) -> bool:
        """Whether the groups that the script makes must be gridagent's."""
        return self.takes_quorum_steps or (self.is_live and bool(self.agent_socket))

    @property
    def warms_up_for(self) -> wire.Specialise | None:
        """`spare`, unless the process has had its rank since an earlier run."""
        return None if self.last_run else self.spare

    @property
    def waits_for_checkpoint(self) -> bool:
        """Whether a session that begins now does."""
        if self.level == levels.RESTART:
            return False
        return os.environ.get("GRIDAGENT_RESUME") == "1" and not (self.spare or self.last_run)

    def say_hello(self) -> wire.Hello:
        """Return the first frame of every connection to the agent."""
        if self.session is not None:
            hello: wire.Hello = self.session.hello()
            return hello
        return wire.Hello(
            role="spare",
            session=self.identity.session_id,
            pid=os.getpid(),
            facts=self.identity.facts(),
            environment=self.identity.environment,
            seat=self.identity.seat,
            roots=self.identity.roots,
            gpus=gpu_choice.guess_node_indices(self.identity.seat.gpu),
        )

    def read_script(self) -> None:
        """Compute the digest of the script and its imports from the files as they are at its first run."""
        if not (self.identity.script and self.registry.recording.run):
            sources = script_sources(self.spare.launch.folder if self.spare else "")
            self.identity.script = script_digest(sources)
            self.identity.named_variables = patterns_read_by(sources.values(), guesses=False)

    def connect(self) -> Link | None:
        """Return the link to this node's agent, starting it on first use; None without an agent."""
        if self.link is None and (path := self.agent_socket):
            self.link = Link(path, self.say_hello)
            self.link.start()
        return self.link
