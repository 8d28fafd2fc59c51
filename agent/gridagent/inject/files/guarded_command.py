"""Run `rm` or a command like it, but for the files that the guarded process above it wants to be spared.

usage: python -IS guarded_command.py ADDRESS PROGRAM [WORD...]

It runs as a script, and so imports nothing of ours. `child_commands.py` answers its questions.
"""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable

#: Must this path stay as it is? And: is it there only because it was spared?
MUST_STAY, WAS_SPARED = b"s", b"w"
YES, NO = b"y", b"n"


def operands_of(words: list[str]) -> list[str]:
    """Return the words that are no options. An option's value may be among them."""
    end = words.index("--") if "--" in words else len(words)
    return [word for word in (*(one for one in words[:end] if one[:1] != "-"), *words[end + 1 :]) if word]


def changed_by_move(words: list[str]) -> list[str]:
    """Return the sources of `mv`, and what it would replace."""
    operands = operands_of(words)
    if not operands:
        return []
    named = [word.partition("=")[2] for word in words if word.startswith("--target-directory=")]
    named += [after for word, after in zip(words, words[1:]) if word == "-t"]
    target = named[0] if named else operands[-1]
    sources = [word for word in operands if word != target]
    if "-T" in words or not os.path.isdir(target):
        return [*sources, target]
    return [*sources, *(os.path.join(target, os.path.basename(one.rstrip(os.sep))) for one in sources)]


def instead(program: str, words: list[str], ask: Callable[[bytes, str], bool]) -> list[list[str]] | None:
    """Return the commands to try in this one's place, until one succeeds; None if it may run as it is."""
    name = os.path.basename(program)
    if name == "mv":
        # All are asked about, since the guard notes them. A copy gives the script its new name as well.
        if any([ask(MUST_STAY, path) for path in changed_by_move(words)]):  # noqa: C419
            return [["cp", "-aln", *words], ["cp", "-an", *words]]
        return None
    if name == "ln":
        return [] if any(ask(WAS_SPARED, path) for path in operands_of(words)[1:][-1:]) else None
    question = WAS_SPARED if name == "mkdir" else MUST_STAY
    spared = {path for path in operands_of(words) if ask(question, path)}
    return [[program, *(word for word in words if word not in spared)]] if spared else None


def _ask(address: str, question: bytes, path: str) -> bool:
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as link:
        if link.connect_ex("\0" + address):  # the guard has ended
            return False
        with contextlib.suppress(OSError):
            link.send(question + os.fsencode(os.path.abspath(path)))
            return link.recv(1) != NO
    return True


def main(address: str, program: str, *words: str) -> None:
    """Become the program, or run what takes its place."""
    for number in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores them, and a program would inherit that
        signal.signal(number, signal.SIG_DFL)
    if os.path.basename(program) == "find":
        by_rm = ("-depth", "-exec", "rm", "-d", "--", "{}", "+")
        os.execv(
            program, [program, *(one for word in words for one in (by_rm if word == "-delete" else [word]))]
        )
    commands = instead(program, [*words], lambda question, path: _ask(address, question, path))
    if commands is None:
        os.execv(program, [program, *words])
    # What is left may lack an operand. The script must not fail over that.
    any(not subprocess.call(command, stderr=subprocess.DEVNULL) for command in commands)


if __name__ == "__main__":
    main(*sys.argv[1:])
