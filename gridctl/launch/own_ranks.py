"""What torchrun's options make of each rank of this node: its variables, output and CPUs."""

import contextlib
import os
import shutil
import string
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import msgspec

from gridagent.wire.runner import ENDING_SIGNALS, ERROR_FILE, ROUTES, SHUTDOWN_TIMEOUT, Routes
from gridctl.errors import UsageError
from gridctl.launch.torchrun_line import Extras, streams_of

_PREFIX = "[${role_name}${local_rank}]:"


@dataclass(frozen=True)
class OwnRanks:
    """The ranks of one launcher."""

    extras: Extras
    log_folder: str = ""  #: torchrun's folder of one run; "": there is none
    cpus: Sequence[Sequence[int]] = ()  #: by local rank; (): they are not bound

    def variables(self, local_rank: int, environ: Mapping[str, str]) -> dict[str, str]:
        """Return those of one runner, whose other variables are `environ`. Pure."""
        extras = self.extras
        found = {"LOCAL_RANK": str(local_rank), ROUTES: self._routes(local_rank, environ)}
        if extras.has_virtual_local_rank:
            visible = environ.get("CUDA_VISIBLE_DEVICES")
            gpu = str(local_rank) if visible is None else visible.split(",")[local_rank].strip()
            found |= {"LOCAL_RANK": "0", "CUDA_VISIBLE_DEVICES": gpu}
        if extras.shutdown_s is not None:
            found[SHUTDOWN_TIMEOUT] = str(extras.shutdown_s)
        names = dict.fromkeys(
            ["SIGTERM", "SIGINT", "SIGHUP", "SIGQUIT", *(s.name for s in extras.ending_signals)]
        )
        return found | {ENDING_SIGNALS: ",".join(names)}

    def _routes(self, local_rank: int, environ: Mapping[str, str]) -> str:
        extras = self.extras
        tee = streams_of(extras.tee, local_rank) if self.log_folder else 0
        template = environ.get("TORCHELASTIC_LOG_LINE_PREFIX_TEMPLATE") or _PREFIX
        routes = Routes(
            folder=self.log_folder,
            local_rank=local_rank,
            to_file=tee | streams_of(extras.redirects, local_rank) if self.log_folder else 0,
            tee=tee,
            is_shown=not extras.shown_ranks or local_rank in extras.shown_ranks,
            prefix=string.Template(template).safe_substitute(local_rank=local_rank),
            filters={1: extras.stdout_filters, 2: extras.stderr_filters},
        )
        return msgspec.json.encode(routes).decode()


def check(extras: Extras, ranks: int, environ: Mapping[str, str]) -> None:
    """Raise `UsageError` for options that this node cannot honour."""
    visible = environ.get("CUDA_VISIBLE_DEVICES")
    if extras.has_virtual_local_rank and visible is not None and len(visible.split(",")) < ranks:
        raise UsageError(
            f"--virtual-local-rank: CUDA_VISIBLE_DEVICES={visible} has no GPU for each of {ranks} ranks"
        )
    if extras.log_dir not in ("", os.devnull):
        try:
            os.makedirs(extras.log_dir, exist_ok=True)
        except OSError as error:
            raise UsageError(f"--log-dir: cannot create {extras.log_dir} ({error.strerror})") from error


def make_log_folder(extras: Extras, run_id: str) -> str:
    """Create the folder of this run, as torchrun names it; "" if the user expects none. Raises `OSError`."""
    if extras.log_dir == os.devnull or not (extras.log_dir or (extras.redirects, extras.tee) != ("0", "0")):
        return ""
    parent = extras.log_dir or tempfile.mkdtemp(prefix="torchelastic_")
    return os.path.abspath(tempfile.mkdtemp(prefix=f"{run_id.replace('/', '_')}_", dir=parent))


def pass_error_on(log_folder: str, environ: Mapping[str, str]) -> None:
    """Copy the first error of the last attempt to the launcher's own error file, as torchx expects."""
    if not (log_folder and (target := environ.get(ERROR_FILE))):
        return
    with contextlib.suppress(OSError, ValueError):
        last = max(Path(log_folder).glob("attempt_*"), key=lambda path: int(path.name.partition("_")[2]))
        shutil.copyfile(min(last.glob("*/error.json"), key=os.path.getmtime), target)
