"""Read the script's source: which code is the script's, and where in it a frame is."""

import ast
import contextlib
import dis
import functools
import itertools
import linecache
import os
import warnings
from collections.abc import Iterator, Mapping, Set
from pathlib import Path
from types import CodeType, FrameType
from typing import Any

from gridagent.errors import GridagentError

Function = ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda
Comprehension = ast.ListComp | ast.SetComp | ast.DictComp | ast.GeneratorExp
Loop = ast.For | ast.While

_DEFINITIONS = (ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda, ast.ClassDef)
_STDLIB = os.path.dirname(os.__file__) + os.sep


class AnalysisError(GridagentError):
    """The script cannot be analysed; the message says why."""


def package_of(namespace: Mapping[str, Any]) -> str:
    """Return the top-level package of the module with these globals."""
    return str(namespace.get("__package__") or namespace.get("__name__", "")).partition(".")[0]


def is_script(file: str, namespace: Mapping[str, Any], packages: Set[str]) -> bool:
    """Return whether a file belongs to the script. `packages` do even if they are installed."""
    package = package_of(namespace)
    if package in ("gridagent", "torch"):
        return False
    installed = "site-packages" in file or "dist-packages" in file or file.startswith((_STDLIB, "<frozen"))
    return package in packages or not installed


def where(file: str, line: int) -> str:
    """Return a position as messages show it."""
    return f"{Path(file).name}:{line}"


@functools.cache
def _parsed(file: str) -> ast.Module:
    text = "".join(linecache.getlines(file))
    with contextlib.suppress(SyntaxError, ValueError), warnings.catch_warnings(action="ignore"):
        if text:  # Python has shown any warnings when it ran the file
            return ast.parse(text)
    raise AnalysisError(f"the source of {Path(file).name} is not available")


def _first_line(node: ast.AST) -> int:
    return int(min(getattr(part, "lineno", 0) for part in (node, *getattr(node, "decorator_list", ()))))


def _functions_at(root: ast.AST, line: int) -> Iterator[Function]:
    for node in ast.iter_child_nodes(root):
        if _first_line(node) <= line <= getattr(node, "end_lineno", line):
            if isinstance(node, Function) and _first_line(node) == line:
                yield node
            yield from _functions_at(node, line)


def definition(code: CodeType) -> ast.Module | Function:
    """Return the syntax tree of a code object. Raises `AnalysisError`."""
    return _definition(code, code.co_filename)  # equal code objects may be of different files


@functools.cache
def _definition(code: CodeType, file: str) -> ast.Module | Function:
    tree = _parsed(file)
    if code.co_name == "<module>":
        return tree
    there = _functions_at(tree, code.co_firstlineno)
    found = [node for node in there if getattr(node, "name", "<lambda>") == code.co_name]
    if len(found) > 1:  # lambdas on one line
        ends = {(line, column) for _, line, _, column in code.co_positions()}
        found = [node for node in found if (body_of(node)[0].end_lineno, node.end_col_offset) in ends]
    if len(found) != 1:
        raise AnalysisError(f"cannot find {code.co_name} at {where(code.co_filename, code.co_firstlineno)}")
    return found[0]


@functools.cache
def body_of(node: ast.Module | Function) -> list[ast.stmt]:
    """Return the statements of a module or function; for a lambda, one `return`."""
    return (
        [ast.copy_location(ast.Return(node.body), node.body)] if isinstance(node, ast.Lambda) else node.body
    )


def path_to_call(frame: FrameType, *, exiting: bool) -> list[ast.AST]:
    """Return the nodes from a frame's definition down to the call that it waits for.

    The path ends at a `for` that waits for its next item, and with `exiting` at a `with` that waits for
    `__exit__`: steps can end in both. Raises `AnalysisError`.
    """
    code = frame.f_code
    _, line, _, column = next(itertools.islice(code.co_positions(), frame.f_lasti // 2, None))
    # f_lasti may point into the inline cache behind the instruction.
    opcode = next(op for op in code.co_code[frame.f_lasti :: -2] if op != dis.opmap["CACHE"])
    iterating = opcode == dis.opmap["FOR_ITER"]
    root = definition(code)
    paths: list[list[ast.AST]] = [[root, statement] for statement in body_of(root)]
    while paths:
        node = (path := paths.pop())[-1]
        if not getattr(node, "lineno", 0) <= (line or 0) <= getattr(node, "end_lineno", line or 0):
            continue
        if exiting or iterating:
            if isinstance(node, ast.With if exiting else ast.For) and _in_header(node, frame.f_lineno):
                return path
        elif isinstance(node, ast.Call) and (node.end_lineno, node.end_col_offset) == (line, column):
            return path
        if not isinstance(node, Function | Comprehension):
            paths += [[*path, child] for child in ast.iter_child_nodes(node)]
    raise AnalysisError(f"the step does not end in a plain call at {where(code.co_filename, frame.f_lineno)}")


def _in_header(node: ast.With | ast.For, line: int) -> bool:
    return node.lineno <= line < max(node.body[0].lineno, node.lineno + 1)


def loops_on(path: list[ast.AST]) -> list[Loop]:
    """Return the loops that repeat the last node of a path, outermost first."""
    return [
        node
        for node, child in itertools.pairwise([*path, path[-1]])
        if isinstance(node, Loop) and child in (node, *node.body, getattr(node, "test", None))
    ]


@functools.cache
def own_nodes(root: ast.AST) -> list[ast.AST]:
    """Return the nodes below `root`, without the insides of nested functions and classes."""
    nodes = list(ast.iter_child_nodes(root))
    for node in nodes:
        if not isinstance(node, _DEFINITIONS) and not isinstance(node, ast.Name):
            nodes += ast.iter_child_nodes(node)
    return nodes


def _all_nodes(root: ast.AST) -> Iterator[ast.AST]:
    for node in own_nodes(root):
        yield node
        if isinstance(node, _DEFINITIONS):
            yield from _all_nodes(node)


@functools.cache
def local_names(function: Function) -> frozenset[str]:
    """Return the local variables of a function."""
    names: set[str] = set()
    outer: set[str] = set()
    skipped: set[ast.AST] = set()
    for node in own_nodes(function):
        match node:
            case ast.comprehension():
                skipped.update(ast.walk(node.target))
            case ast.Name(ctx=ast.Store()) if node not in skipped:
                names.add(node.id)
            case ast.arg():
                names.add(node.arg)
            case ast.alias():
                names.add(node.asname or node.name.partition(".")[0])
            case ast.FunctionDef() | ast.ClassDef() | ast.ExceptHandler() if node.name:
                names.add(node.name)
            case ast.Global() | ast.Nonlocal():
                outer.update(node.names)
    return frozenset(names - outer)


def callbacks(root: ast.AST) -> Iterator[Function]:
    """Yield the functions below `root` that a library may call: methods, lambdas, functions passed on."""
    nodes = list(_all_nodes(root))
    called = {node.func for node in nodes if isinstance(node, ast.Call)}
    passed = {node.id for node in nodes if isinstance(node, ast.Name) and node not in called}
    methods = {child for node in nodes if isinstance(node, ast.ClassDef) for child in node.body}
    for node in nodes:
        if isinstance(node, ast.Lambda):
            yield node
        elif isinstance(node, ast.FunctionDef) and node.name != "__init__":
            yield from [node] if node in methods or node.name in passed else []


def called_name(call: ast.Call) -> str:
    """Return the last name of what is called: "step" for `optimizer.step()`."""
    return str(getattr(call.func, "attr", "") or getattr(call.func, "id", ""))
