"""Extend a process's guard to the commands that it runs, as in `os.system("rm -rf out")`.

While the guard lasts, shells get the folder `commands/` at the front of their PATH. Its programs ask this
process about each path, so that one rule holds for Python's removals and for theirs.
A command that uploads is not run at all.
"""

from __future__ import annotations

import contextlib
import os
import re
import shlex
import socket
import struct
import sys
import threading
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from gridagent.inject.effects.guard import EFFECT_GUARD
from gridagent.inject.files.guarded_command import MUST_STAY, NO, YES
from gridagent.inject.files.interception import Call

if TYPE_CHECKING:
    from gridagent.inject.files.interception import Handlers

#: The address at which the guarded process answers, and its Python.
GUARD = "GRIDAGENT_GUARD"
_FOLDER = os.path.join(os.path.dirname(os.path.abspath(__file__)), "commands")
_NAMES = "rm|rmdir|unlink|truncate|mv|mkdir|ln|find"
_WITH_FOLDER = re.compile(rf"(?<![^\s;&|(])(?:/usr)?/bin/({_NAMES})(?!\S)")
_SHELL = re.compile("(ba|da|z)?sh")
#: Other programs, such as compilers and trackers, are started as they are.
_GUARDED = re.compile(rf"{_NAMES}|{_SHELL.pattern}|xargs|.*\.sh")
#: A copy is an upload if its last word is an address.
_UPLOADS = re.compile(
    r"(?:^|[\s;&|(/])(?:(?:hf|huggingface-cli) upload|git (?:-C \S+ )?push\b|wandb (?:sync|artifact put)"
    r"|(?:aws s3|gsutil|gcloud storage|rclone|rsync|scp)\s[^;&|]*\s[\w.@-]+:\S*(?:\s+--\S+)*\s*(?:$|[;&|]))"
)
_QUESTION_BYTES_MAX = 8192
_QUESTION_S = 5.0
_CREDENTIALS = struct.Struct("iII")


class ChildCommands:
    """Rewrites the commands of `os.system` and `Popen`, and answers their questions.

    Args:
        is_guarded: Whether a command that starts now is to be guarded.
        must_stay: Whether a command must leave a path as it is. Runs in another thread.
        was_spared: Whether a path is there only because of that.
    """

    def __init__(
        self,
        is_guarded: Callable[[], bool],
        must_stay: Callable[[str], bool],
        was_spared: Callable[[str], bool],
    ) -> None:
        self._is_guarded = is_guarded
        self._must_stay = must_stay
        self._was_spared = was_spared
        self._server: socket.socket | None = None
        self._address = ""

    def handlers(self) -> Handlers:
        return {Call.SYSTEM: self._system, Call.POPEN: self._open}

    def close(self) -> None:
        """Stop answering, so that commands which still run are no longer guarded."""
        if server := self._server:
            self._server = None
            with contextlib.suppress(OSError):
                server.shutdown(socket.SHUT_RDWR)

    def _system(self, real: Callable[..., int], command: Any) -> int:
        return real(self._guarded_line(command) if self._is_guarded() else command)

    def _open(self, real: Callable[..., None], process: Any, args: Any, *more: Any, **options: Any) -> None:
        guarded = args
        if not more and self._is_guarded():
            with contextlib.suppress(TypeError, ValueError):  # `Popen` says what is wrong
                guarded = self._guarded_words(args, options)
        real(process, guarded, *more, **options)
        if guarded is not args:
            process.args = args

    def _guarded_words(self, args: Any, options: dict[str, Any]) -> Any:
        is_one = isinstance(args, (str, bytes, os.PathLike))
        if not (is_one or isinstance(args, (list, tuple))):
            return args
        first, *rest = [args] if is_one else args
        program = options.get("executable")
        if options.get("shell"):
            is_known = _SHELL.fullmatch(os.path.basename(os.fsdecode(program or "sh")))
            return [self._guarded_line(first), *rest] if is_known else args
        if not program and _is_held_upload(" ".join(map(os.fsdecode, [first, *rest]))):
            return ["true"]
        if program or not _GUARDED.fullmatch(os.path.basename(first := os.fsdecode(first))):
            return args
        return ["/bin/sh", "-c", self._guarded_line('exec "$@"'), "sh", _WITH_FOLDER.sub(r"\1", first), *rest]

    def _guarded_line(self, line: Any) -> str:
        text = os.fsdecode(line)
        if _is_held_upload(text):
            return "true"
        try:
            guard = shlex.quote(f"{self._listen()} {sys.executable}")
        except (OSError, RuntimeError):  # no socket or no thread is to be had
            return text
        return f'export {GUARD}={guard} PATH={shlex.quote(_FOLDER)}:"$PATH"; ' + _WITH_FOLDER.sub(r"\1", text)

    def _listen(self) -> str:
        if self._server is None:
            address = f"gridagent-guard-{os.urandom(8).hex()}"
            server = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
            server.bind("\0" + address)
            server.listen()
            threading.Thread(target=self._serve, args=(server,), name="gridagent-guard", daemon=True).start()
            self._server = server
            self._address = address
        return self._address

    def _serve(self, server: socket.socket) -> None:
        with contextlib.suppress(OSError), server:
            while True:
                link, _ = server.accept()
                with contextlib.suppress(OSError), link:
                    self._answer(link)

    def _answer(self, link: socket.socket) -> None:
        credentials = link.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
        if _CREDENTIALS.unpack(credentials)[1] != os.geteuid():
            return
        link.settimeout(_QUESTION_S)
        question = link.recv(_QUESTION_BYTES_MAX)
        decide = self._must_stay if question[:1] == MUST_STAY else self._was_spared
        link.send(YES if decide(os.fsdecode(question[1:])) else NO)


def _is_held_upload(line: str) -> bool:
    return EFFECT_GUARD.held and bool(_UPLOADS.search(line))
