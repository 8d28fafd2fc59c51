"""The table of what becomes of each kind of file operation, in each phase of a process. Pure.

A process may be in several phases at once: in one of each of the table's first two blocks, and in all of the
third. An operation then passes through them from top to bottom.
"""

from __future__ import annotations

import enum


class FilePhase(enum.Enum):
    """A time in which a process's file operations are intercepted."""

    FIRST_START_UP = enum.auto()  #: of a rank's first process
    LATER_START_UP = enum.auto()  #: of a process that gets its state from gridctl
    OWN_RESUME = enum.auto()  #: the script must load its own checkpoint, and has not yet
    AWAITING_CHECKPOINT = enum.auto()  #: the start-up of a process that may resume from one of gridctl's
    REPEATED_SAVE = enum.auto()  #: the script makes a save whose rotation the job has been through
    START_UP = enum.auto()  #: of a spare, or of a process that continues a job
    AFTER_SKIPPED_RUN = enum.auto()  #: the model is untrained, since the job has ended that run before
    WARM_UP = enum.auto()  #: a spare's steps on fake process groups
    SHADOW_STEPS = enum.auto()  #: a spare computes the job's real steps
    WHOLE_RUN = enum.auto()  #: of a launched rank: it notes what it appends to, and what it renames
    REPEATED_RENAMES = enum.auto()  #: the job has gone back behind renames of this rank
    REPEATED_STEPS = enum.auto()  #: those that a recovery has lost


class Operation(enum.Enum):
    """What a call does to a path."""

    LOOK = enum.auto()  #: asks whether it exists, or lists it
    READ = enum.auto()
    WRITE = enum.auto()  #: changes or replaces a file of the job's
    REMOVE = enum.auto()  #: removes or renames a file or folder of the job's
    MKDIR = enum.auto()
    CREATE = enum.auto()  #: makes a result: a file of the script's own code, or safetensors
    SAVE = enum.auto()  #: makes a file by a library's `torch.save`
    SCRATCH = enum.auto()  #: makes any other file or link, which a library may read back


class Action(enum.Enum):
    """What becomes of an operation."""

    PASS = enum.auto()  #: It is not intercepted.
    RECORD = enum.auto()  #: It is stored, or its answer is.
    REPLAY = enum.auto()  #: It gets the stored answer.
    REPORT = enum.auto()  #: A watcher is told first, and may copy the file aside.
    TRACK = enum.auto()  #: It happens, and what it makes or opens is noted as this process's.
    TEMPORARY = enum.auto()  #: Likewise, and the file is removed before the next run.
    DIVERT = enum.auto()  #: The data goes to memory, and is dropped.
    BUFFER = enum.auto()  #: Likewise, but the process can read it back.
    SKIP = enum.auto()  #: It is left out, and seems to succeed.
    SKIP_LATER = enum.auto()  #: Likewise, but only within the job's later saves.
    SKIP_DONE = enum.auto()  #: Likewise, but only where the lost steps' renames have had its effect.
    FORGIVE = enum.auto()  #: It succeeds although the lost steps have done it before.


_TABLE = """
                     LOOK    READ    WRITE   REMOVE      MKDIR    CREATE     SAVE       SCRATCH
FIRST_START_UP       RECORD  -       -       -           RECORD   -          -          -
LATER_START_UP       REPLAY  -       -       -           REPLAY   -          -          -

OWN_RESUME           -       REPORT  REPORT  REPORT      REPORT   REPORT     REPORT     REPORT
AWAITING_CHECKPOINT  -       -       TRACK   TRACK       TRACK    TRACK      TRACK      TRACK
REPEATED_SAVE        -       -       TRACK   SKIP_LATER  TRACK    TRACK      TRACK      TRACK
START_UP             -       -       BUFFER  SKIP        TRACK    TRACK      TRACK      TRACK
AFTER_SKIPPED_RUN    -       -       DIVERT  SKIP        TRACK    TEMPORARY  TEMPORARY  TEMPORARY
WARM_UP              -       -       DIVERT  SKIP        TRACK    DIVERT     TRACK      TRACK
SHADOW_STEPS         -       -       DIVERT  SKIP        TRACK    DIVERT     DIVERT     TRACK

WHOLE_RUN            -       -       RECORD  RECORD      -        -          -          -
REPEATED_RENAMES     -       -       -       SKIP_DONE   FORGIVE  FORGIVE    -          FORGIVE
REPEATED_STEPS       -       -       -       FORGIVE     FORGIVE  FORGIVE    -          FORGIVE
"""


def _parse(table: str) -> dict[FilePhase, dict[Operation, Action]]:
    heading, *rows = filter(None, map(str.split, table.replace("-", "PASS").splitlines()))
    return {
        FilePhase[phase]: {Operation[name]: Action[cells[column]] for column, name in enumerate(heading)}
        for phase, *cells in rows
    }


#: In the order of the table.
RULES = _parse(_TABLE)
