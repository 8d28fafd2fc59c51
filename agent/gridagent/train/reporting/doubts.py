"""Say what a rank's saves lack while the job is healthy, and how a loaded state may differ from the saved."""

import os
from pathlib import Path

import msgspec

from gridagent.common.notice import print_notice
from gridagent.train.data.feeds import Feeds
from gridagent.train.injected import (
    DATA,
    SAVES_FOLDER,
    TRAINING_DATA,
    WEIGHTS,
    Difference,
    of_weights,
    say,
)
from gridagent.train.rank.runtime import Runtime
from gridagent.train.variables.records import Stuck
from gridagent.train.variables.variables import MISSED_MAX, describe


class SaveWarnings:
    """Keeps `Runtime.doubts`, and prints each doubt once."""

    def __init__(self, runtime: Runtime, feeds: Feeds) -> None:
        self.has_loaded = False  #: since `note_load`
        self._runtime = runtime
        self._feeds = feeds
        self._looked_at: list[Stuck] = []
        self._named: set[Stuck] = set()

    def name_what_saves_lack(self) -> None:
        """Print the variables that a look has newly found to be stuck. Call it after each step."""
        stuck = self._runtime.state.variables.stuck
        if stuck is self._looked_at or not self._runtime.is_owner:
            return
        self._looked_at = stuck
        for one in stuck:
            if one not in self._named and len(self._named) < MISSED_MAX:
                self._named.add(one)
                say(f"WARNING: a later recovery would not be exact, since {describe(one)}")

    def note_own_save(self) -> None:
        """Keep the weights' checksums of a step that the script has saved by itself."""
        if file := self._own_saves_file():
            with self._runtime.state.checks.guard:
                file.write_bytes(
                    msgspec.json.encode((self._runtime.step, of_weights(self._runtime.state.modules)))
                )

    def check_own_resume(self) -> None:
        """Name the weights that the script has lost, if it has resumed by itself. Call it before any step."""
        runtime = self._runtime
        if not (runtime.step and (file := self._own_saves_file()) and file.exists()) or runtime.spare:
            return
        with runtime.state.checks.guard:
            step, saved = msgspec.json.decode(file.read_bytes(), type=tuple[int, dict[str, str]])
            now = of_weights(runtime.state.modules) if step == runtime.step else saved
            if lost := [name for name in saved if now.get(name) != saved[name]]:
                text = f"from step {step} has not restored these weights: {Difference(WEIGHTS, lost).listed}"
                say(f"WARNING: THE SCRIPT'S OWN resume {text}")
                if runtime.is_owner:  # else gridctl's checkpoint replaces this state
                    runtime.doubts = [f"the script's own resume {text}"]
                    runtime.send_hello()

    def _own_saves_file(self) -> Path | None:
        folder = os.environ.get(SAVES_FOLDER, "")
        name = f"own-weights-{self._runtime.rank}-of-{self._runtime.world_size}.json"
        return Path(folder, name) if os.access(folder, os.W_OK) else None

    def note_load(self) -> None:
        """Report what the last load has missed, once this process is about to train on its result."""
        if not self.has_loaded:
            return
        self.has_loaded = False
        runtime = self._runtime
        variables = runtime.state.variables
        differences = runtime.state.checks.differences
        has_other_data = any(one.part == DATA and TRAINING_DATA in one.names for one in differences)
        found = [
            *(one.text for one in differences),
            *variables.missed_lines(),
            *map(describe, variables.left_behind),
            *([] if has_other_data else self._feeds.findings().differs),  # that explains another batch
        ]
        self.add(found)

    def add(self, found: list[str]) -> None:
        """Report why later losses may differ."""
        runtime = self._runtime
        new = [text for text in dict.fromkeys(found) if text not in runtime.doubts][:MISSED_MAX]
        for text in new:
            print_notice(f"rank {runtime.rank}: later losses may differ, since {text}")
        if new:
            runtime.doubts = [*runtime.doubts, *new][-MISSED_MAX:]
            runtime.send_hello()
