"""All that the library uses of `gridagent.inject`. No other module here imports that package."""

from gridagent.inject import workers
from gridagent.inject.constants import (
    ACCEPTS_CHANGES,
    FRAMEWORK_SAVES,
    JOB_ID,
    LOOP,
    SAVE_EVERY,
    SAVE_SPACE,
    SAVES_ARE_LOCAL,
    SAVES_FOLDER,
    START_FOLDER,
    WATCHES_LOOP,
)
from gridagent.inject.effects.guard import EFFECT_GUARD
from gridagent.inject.effects.placeholders import NOTHING, is_name_of_nothing
from gridagent.inject.files.guard import FILE_GUARD, guard_files_if_resuming
from gridagent.inject.files.opened_files import OPENED_FILES, Opened
from gridagent.inject.files.renames import Renames
from gridagent.inject.files.repeated_steps import RepeatedSteps, repeating_s
from gridagent.inject.files.rules import FilePhase
from gridagent.inject.fingerprints import open_files, trainer_parts
from gridagent.inject.fingerprints.fingerprint import (
    DATA,
    FILES,
    OPTIMIZER_STATE,
    TRAINED,
    TRAINING_DATA,
    WEIGHTS,
    Difference,
    Fingerprinter,
    Subject,
    of_weights,
)
from gridagent.inject.fingerprints.script_values import is_clock
from gridagent.inject.framework_saves.fallback import fall_back_to_callback
from gridagent.inject.framework_saves.saves import checkpoint_folders, note_own_save
from gridagent.inject.frameworks import BY_MODULE, add_callback
from gridagent.inject.hook import HOOK
from gridagent.inject.import_watch import ImportWatch
from gridagent.inject.levels.stack import is_tested
from gridagent.inject.memfd import memfd_create
from gridagent.inject.monitor import phases
from gridagent.inject.monitor.phases import stack_of
from gridagent.inject.report import exit_for_requeue, say, say_size, tell_runner
from gridagent.inject.signals import HeldSignals, flush_files
from gridagent.inject.start_up import START_UP
from gridagent.inject.warm import run_as_main

__all__ = [
    "ACCEPTS_CHANGES",
    "BY_MODULE",
    "DATA",
    "EFFECT_GUARD",
    "FILES",
    "FILE_GUARD",
    "FRAMEWORK_SAVES",
    "HOOK",
    "JOB_ID",
    "LOOP",
    "NOTHING",
    "OPENED_FILES",
    "OPTIMIZER_STATE",
    "SAVES_ARE_LOCAL",
    "SAVES_FOLDER",
    "SAVE_EVERY",
    "SAVE_SPACE",
    "START_FOLDER",
    "START_UP",
    "TRAINED",
    "TRAINING_DATA",
    "WATCHES_LOOP",
    "WEIGHTS",
    "Difference",
    "FilePhase",
    "Fingerprinter",
    "HeldSignals",
    "ImportWatch",
    "Opened",
    "Renames",
    "RepeatedSteps",
    "Subject",
    "add_callback",
    "checkpoint_folders",
    "exit_for_requeue",
    "fall_back_to_callback",
    "flush_files",
    "guard_files_if_resuming",
    "is_clock",
    "is_name_of_nothing",
    "is_tested",
    "memfd_create",
    "note_own_save",
    "of_weights",
    "open_files",
    "phases",
    "repeating_s",
    "run_as_main",
    "say",
    "say_size",
    "stack_of",
    "tell_runner",
    "trainer_parts",
    "workers",
]
