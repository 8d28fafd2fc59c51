"""Tell a script that looks for files to refuse them from one that looks for them to use them.

Both ask the same question, so only the statement around it can show which it is.
"""

from __future__ import annotations

import ast
import linecache
import sys
from types import FrameType

from gridagent.inject.patching import calling_frame, is_injected

_EXITS = ("exit", "_exit", "quit", "error")
_STANDARD = getattr(sys, "stdlib_module_names", ("os", "genericpath", "pathlib", "glob"))


def asking_frame() -> FrameType:
    """Return the frame that has called us, perhaps through the standard library."""
    return calling_frame(_passes_on)


def caller_may_refuse() -> bool:
    """Return whether that frame may end the script over our answer."""
    frame = asking_frame()
    return may_refuse("".join(linecache.getlines(frame.f_code.co_filename)), frame.f_lineno)


def _passes_on(module: str) -> bool:
    return is_injected(module) or (module != "__main__" and module.partition(".")[0] in _STANDARD)


def may_refuse(source: str, line: int) -> bool:
    """Return whether that line decides an assertion, or an `if` that only ends the script. Pure."""
    try:
        nodes = list(ast.walk(ast.parse(source)))
    except (SyntaxError, ValueError, RecursionError):
        return False
    assignments = [node for node in nodes if isinstance(node, ast.Assign) and _spans(node, line)]
    names = {target.id for node in assignments for target in node.targets if isinstance(target, ast.Name)}
    tests = [
        node.test
        for node in nodes
        if isinstance(node, ast.Assert) or (isinstance(node, ast.If) and _ends_script(node.body))
    ]
    return any(_spans(test, line) or (test.lineno > line and _reads(test, names)) for test in tests)


def _spans(node: ast.stmt | ast.expr, line: int) -> bool:
    return node.lineno <= line <= (node.end_lineno or node.lineno)


def _reads(test: ast.expr, names: set[str]) -> bool:
    return any(isinstance(node, ast.Name) and node.id in names for node in ast.walk(test))


def _ends_script(body: list[ast.stmt]) -> bool:
    last = body[-1] if body else None
    if isinstance(last, ast.If):  # after other work, it checks what was found, and does not refuse it
        return len(body) == 1 and (_ends_script(last.body) or _ends_script(last.orelse))
    if isinstance(last, ast.Expr) and isinstance(last.value, ast.Call):
        called = last.value.func
        return getattr(called, "attr", getattr(called, "id", "")) in _EXITS
    return isinstance(last, ast.Raise)
