"""Find the decisions that no unit test checks: `make mutants ARGS=AREA`. Not part of CI.

Cosmic Ray's operators make the mutants. Its own runner starts all tests anew for each, which takes hours.
Here a mutant is a fork of pytest, in which only the tests that reach its line run. No source file changes.
Verdicts are kept in build/mutants/AREA.json, and a second run tries only the survivors: delete it to try all.
Arguments after the area replace its tests.
"""

import ast
import gc
import importlib
import json
import os
import re
import signal
import sys
import threading
import time
from collections import Counter, defaultdict
from pathlib import Path
from types import CodeType, FunctionType

import parso
import pytest
from _pytest.runner import runtestprotocol
from cosmic_ray.operators.provider import OperatorProvider
from hypothesis import Phase, settings

#: Area -> patterns of its sources, and of its tests under tests/unit.
AREAS = {
    "job": ("agent/gridagent/job/[a-z]*.py", "job/test_*.py"),
    "engine": (
        " ".join(
            f"gridctl/runbook/engine/{name}.py"
            for name in ("machine", "gates", "preconditions", "claims", "outcome")
        ),
        "runbook/test_*.py control/test_executor.py control/test_propose.py",
    ),
    "fencing": (
        "agent/gridagent/node/ops/lease.py agent/gridagent/node/ops/dispatcher.py"
        " gridctl/control/fleet/lease.py gridctl/runbook/fence.py",
        "*/test_*lease.py */test_fenc*.py agent/test_dispatcher.py runbook/test_fixes.py",
    ),
    "tenants": (
        "gridctl/control/api/limited/[a-z]*.py gridctl/control/fleet/tenants/tenancy.py"
        " gridctl/journal/tenant_share.py gridctl/model/security/tenants.py",
        "*/test_tenan*.py control/test_routes.py",
    ),
    "paging": (
        "gridctl/control/incidents/pages.py gridctl/control/incidents/unattended.py"
        " gridctl/notify/schedule.py",
        "notify/test_*.py control/test_unattended*.py control/test_*pages.py control/test_*_causes.py"
        " control/test_job_deaths.py control/test_one_stall.py",
    ),
}
#: A mutant gets the quickest of its tests that fit into this much processor time.
BUDGET_S = float(os.environ.get("BUDGET_S", "5"))
_COMPARISONS = ("Eq_NotEq", "NotEq_Eq", "Lt_LtE", "LtE_Lt", "Gt_GtE", "GtE_Gt", "Is_IsNot", "IsNot_Is")
_DECISIONS = (
    *(f"ReplaceComparisonOperator_{pair}" for pair in _COMPARISONS),
    *("AddNot", "ReplaceUnaryOperator_Delete_Not", "ReplaceAndWithOr", "ReplaceOrWithAnd"),
    *("ReplaceTrueWithFalse", "ReplaceFalseWithTrue", "ReplaceContinueWithBreak"),
)


class Remove:
    """Removes a `raise`, an early `return` or a call of a check. Cosmic Ray has no such operator."""

    def mutation_positions(self, node):
        if node.type != "simple_stmt":
            return
        first = node.children[0]
        word = first.get_first_leaf().value
        early = word == "return" and node.parent.parent.type == "if_stmt"
        check = first.type == "atom_expr" and "check" in first.get_code(False).partition("(")[0]
        if word == "raise" or early or check:
            yield first.start_pos, first.end_pos

    def mutate(self, node, _index):
        lines = node.get_code(False).count("\n")
        return parso.parse(node.get_first_leaf().prefix + "pass" + "\n" * lines)


OPERATORS = {name: OperatorProvider()[name]() for name in _DECISIONS} | {"Remove": Remove()}


def _nodes_of(node):
    yield node
    for child in getattr(node, "children", ()):
        yield from _nodes_of(child)


def _codes_of(code):
    yield code
    for inner in code.co_consts:
        if isinstance(inner, CodeType):
            yield from _codes_of(inner)


def mutants_of(path):
    """Yield the name, line, lines that lead to it, and change of each mutant in the body of a function."""
    source = path.read_text()
    statements = [node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.stmt)]
    functions = [node for node in statements if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)]
    lines, seen = source.splitlines(), Counter()
    for node in _nodes_of(parso.parse(source)):
        for kind, operator in OPERATORS.items():
            for index, ((line, column), (last, _)) in enumerate(operator.mutation_positions(node)):
                inside = [one.name for one in functions if one.body[0].lineno <= line <= one.end_lineno]
                if not inside or node.search_ancestor("assert_stmt", "fstring") or node.type == "assert_stmt":
                    continue
                if kind == "AddNot" and re.match(r"\w+ :=", lines[line - 1][column:]):
                    continue  # `not name := ...` does not compile
                first = max(one.lineno for one in statements if one.lineno <= line <= one.end_lineno)
                text = f"{lines[line - 1][:column]}»{lines[line - 1][column:]}".strip()
                name = f"{path.name} {inside[0]} {kind.rpartition('Operator_')[2]}: {text}"
                seen[name] += 1
                yield f"{name} #{seen[name]}", line, range(first, last + 1), (operator, node, index)


def install(path, functions, operator, node, index):
    """Give the imported functions of a file their mutated code. Lines keep their numbers."""
    root, siblings = node.get_root_node(), node.parent.children
    place = next(at for at, one in enumerate(siblings) if one is node)
    siblings[place] = operator.mutate(node, index)
    codes = defaultdict(list)
    for code in _codes_of(compile(root.get_code(), str(path), "exec", dont_inherit=True)):
        codes[code.co_qualname, code.co_firstlineno].append(code)
    before = [function.__code__ for function in functions]
    for function in functions:
        found = codes[function.__code__.co_qualname, function.__code__.co_firstlineno]
        if len(found) == 1 and found[0].co_freevars == function.__code__.co_freevars:
            function.__code__ = found[0]
    assert before != [function.__code__ for function in functions], "the mutant changes nothing"


def _passes(item):
    return not any(report.failed for report in runtestprotocol(item, log=False, nextitem=None))


class Mutation:
    """The pytest plugin."""

    def __init__(self, paths, store):
        self.paths, self.store = paths, store
        self.reach, self.cost_s = defaultdict(set), {}

    def measure(self, item):
        """Run a test as it is, and note its time and the lines that it reaches."""
        files, reached = set(map(str, self.paths)), set()

        def trace(frame, _event, _argument):
            if frame.f_code.co_filename in files:
                reached.add((frame.f_code.co_filename, frame.f_lineno))
                return trace
            return None

        began_s = time.process_time()
        threading.settrace(trace)
        sys.settrace(trace)
        passed = _passes(item)
        sys.settrace(None)
        threading.settrace(None)
        self.cost_s[item] = time.process_time() - began_s
        if not passed:
            print("left out, since it fails without a mutant:", item.nodeid)
        for place in reached if passed else ():
            self.reach[place].add(item)

    def judge(self, items, *change):
        """Return the verdict on a mutant, and the test that killed it."""
        chosen, spent_s = [], 0.0
        for item in items[:250]:  # the exit status is an index
            if spent_s < BUDGET_S:
                chosen.append(item)
                spent_s += self.cost_s[item]
        if not (pid := os.fork()):
            status = 255
            try:
                signal.signal(signal.SIGALRM, signal.SIG_DFL)
                signal.setitimer(signal.ITIMER_PROF, 2 + 3 * spent_s)  # it spins
                signal.alarm(12 + int(8 * spent_s))  # it waits for ever
                if change:
                    install(*change)
                status = next((at for at, item in enumerate(chosen) if not _passes(item)), 254)
            finally:
                os._exit(status)
        status = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
        if 0 <= status < len(chosen):
            return "killed", chosen[status]
        survived = "survived" if chosen == items else "survived the quickest tests"
        if -status in (signal.SIGALRM, signal.SIGPROF):
            return "killed by a timeout", None
        return survived if status == 254 else "broken", None

    def pytest_collection(self):
        settings.register_profile("mutants", settings(), phases=[Phase.explicit, Phase.generate])
        settings.load_profile("mutants")  # shrinking would only cost time

    def pytest_runtest_makereport(self, item, call):
        """Skip the rendering of tracebacks, which takes longer than most tests."""
        failed = call.excinfo and not call.excinfo.errisinstance(pytest.skip.Exception)
        outcome = "failed" if failed else "skipped" if call.excinfo else "passed"
        return pytest.TestReport(item.nodeid, item.location, {}, outcome, None, call.when)

    def pytest_runtestloop(self, session):
        for path in self.paths:
            module = path.relative_to(Path.cwd()).with_suffix("")
            importlib.import_module(".".join(module.parts).removeprefix("agent."))
        for item in session.items:
            self.measure(item)
        gc.unfreeze()  # frozen objects are not listed
        for item in set().union(*self.reach.values()):  # one that always fails would kill every mutant
            if (verdict := self.judge([item])[0]) != "survived":
                print(f"left out, since it fails in a fork without a mutant ({verdict}):", item.nodeid)
                for items in self.reach.values():
                    items.discard(item)
        everything = [one for one in gc.get_objects() if type(one) is FunctionType]
        gc.freeze()
        old, verdicts = json.loads(self.store.read_text()) if self.store.exists() else {}, {}
        for path in self.paths:
            functions = [one for one in everything if one.__code__.co_filename == str(path)]
            kills = Counter()
            for name, line, lines, change in mutants_of(path):
                name = f"{path.parent.name}/{name}"
                items = set().union(*(self.reach[str(path), at] for at in lines))
                verdict = old.get(name, "not reached")
                if items and not verdict.startswith("killed"):
                    order = sorted(items, key=lambda item: self.cost_s[item] / (1 + 10 * kills[item]))
                    verdict, killer = self.judge(order, path, functions, *change)
                    kills[killer] += 1
                verdicts[name] = verdict
                if verdict != "killed":
                    print(f"{verdict}, line {line}: {name}", flush=True)
            self.store.write_text(json.dumps(old | verdicts, indent=1))
        print(len(verdicts), "mutants:", dict(Counter(verdicts.values())))
        return True


def main(area="", *tests):
    """Print the mutants of an area that its tests do not kill. Return pytest's exit status."""
    if area not in AREAS:
        sys.exit(f"name an area: {', '.join(AREAS)}")
    os.chdir(Path(__file__).parents[1])
    sources, patterns = AREAS[area]
    paths = [path for pattern in sources.split() for path in sorted(Path.cwd().glob(pattern))]
    if missing := [pattern for pattern in sources.split() if not any(Path().glob(pattern))]:
        sys.exit(f"{', '.join(missing)} not found: correct AREAS in {__file__}")
    tests = tests or [str(path) for one in patterns.split() for path in sorted(Path("tests/unit").glob(one))]
    store = Path("build/mutants", f"{area}.json")
    store.parent.mkdir(parents=True, exist_ok=True)
    options = ["-q", "-s", "-m", "not matrix", "-p", "no:cacheprovider", "-W", "ignore::pytest.PytestWarning"]
    return pytest.main([*options, *tests], plugins=[Mutation(paths, store)])


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
