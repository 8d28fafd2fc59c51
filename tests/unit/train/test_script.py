"""What a session reports of the script's own variables: real scripts, run in this process as one rank."""

import gc
import random
import re
import runpy
from collections.abc import Callable, Iterator
from pathlib import Path

import numpy as np
import pytest
import torch.distributed as dist

from gridagent import wire
from gridagent.train import CONTEXT, Session
from gridagent.train.state.change_detection import digest_value
from support.work import lines_run

PRELUDE = """\
import argparse, contextlib, itertools, json, logging, math, os, random, sys, time
import numpy as np
import torch
import torch.distributed as dist
from gridagent.train import Session

class Loader:
    def __init__(self):
        self.at, self.sampler = 0, torch.utils.data.DistributedSampler(range(5))
    def __iter__(self):
        while self.at < 5:
            self.at += 1
            yield torch.ones(2) * self.at
        self.at = 0
    def state_dict(self):
        return {"at": self.at}
    def load_state_dict(self, state):
        self.at = state["at"]

def train(batch):
    loss = model(batch).square().mean()
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    return loss

@torch.no_grad()
def evaluate():
    loss = model(torch.ones(2)).sum()
    dist.all_reduce(loss)
    return loss.item()

def tqdm_or_not(batches):
    return batches

args = argparse.Namespace(steps=20, accumulation=2, limit=None)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
loader, totals = Loader(), {"samples": 0, "epoch": 0}
session = Session(model=model, optimizer=optimizer, loader=loader, totals=totals)
observe(session)
"""
_SHAPES = (Path(__file__).parent / "data/script_shapes.txt").read_text().split("\n## ")[1:]
#: name -> verdict, variables, source
SHAPES = {
    heading[0]: (heading[1], " ".join(heading[2:]).split(), body)
    for first, _, body in (shape.partition("\n") for shape in _SHAPES)
    if (heading := first.split(" | "))
}
Run = Callable[[str, Callable[[Session], None]], None]


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Run]:
    """Run a loop after the prelude, with a function that is called at each boundary."""
    monkeypatch.delenv("GRIDAGENT_SOCKET", raising=False)
    gc.freeze()  # a Session scans all objects that are not frozen
    dist.init_process_group("grid", store=dist.HashStore(), rank=0, world_size=1)

    def run_script(loop: str, at_boundary: Callable[[Session], None]) -> None:
        def observe(session: Session) -> None:
            session.script.active = session.runtime.attention = True  # as with an agent that has a request
            monkeypatch.setattr(session, "_at_boundary", lambda: at_boundary(session))

        (tmp_path / "train.py").write_text(PRELUDE + loop)
        runpy.run_path(str(tmp_path / "train.py"), {"observe": observe}, "__main__")

    yield run_script
    if CONTEXT.session is not None:
        CONTEXT.session.close()
    dist.destroy_process_group()
    gc.unfreeze()


def reported(run: Run, loop: str, step: int = 12) -> tuple[str, str]:
    """Return the verdict at a step, and all texts."""
    reports: list[wire.SessionReport] = []
    run(loop, lambda session: reports.append(session.report()) if session.step == step else None)
    (report,) = reports
    blockers = [blocker for blocker in report.blockers if blocker.code != "loader-beside"]
    verdict = "no" if blockers else "unverified" if report.unverified else "yes"
    texts = [*(blocker.text for blocker in blockers), *report.unverified, *report.notes]
    return "refused" if any(blocker.fatal for blocker in blockers) else verdict, "\n".join(texts)


@pytest.mark.parametrize("name", SHAPES)
def test_a_loop_gets_its_verdict(run: Run, name: str) -> None:
    expected, variables, loop = SHAPES[name]
    verdict, texts = reported(run, loop)
    assert verdict == expected, texts
    assert "the analysis failed" not in texts
    assert [variable for variable in variables if f"`{variable}`" not in texts] == [], texts


def test_a_finding_names_the_line_the_variable_and_the_remedy(run: Run) -> None:
    _, texts = reported(run, SHAPES["a range of epochs"][2])
    line = len(PRELUDE.splitlines()) + 1
    assert texts.startswith(f"train.py:{line}: the position of the loop over `epoch` does not move")
    assert texts.endswith("Use `for epoch in session.epochs(n)`")


def test_a_loop_that_advances_after_the_report_stops_the_cutover(run: Run) -> None:
    objections: dict[int, str] = {}

    def at_boundary(session: Session) -> None:
        if session.step == 2:
            assert not session.report().blockers
        objections[session.step] = session.script.objection(session.step)

    run(SHAPES["a range of epochs"][2], at_boundary)
    assert [step for step, text in objections.items() if text] == list(range(6, 21))


def test_later_steps_cost_nothing_once_every_counter_has_changed(run: Run) -> None:
    active: list[bool] = []
    run(SHAPES["an own counter ends the loop"][2], lambda session: active.append(session.script.active))
    assert active == [True] + [False] * 19


@pytest.mark.parametrize("seed", range(25))
def test_a_counter_is_found_through_any_chain_of_assignments(run: Run, seed: int) -> None:
    chance = random.Random(seed)
    links = [
        "{new} = {old} + 1",
        "{new}, _ = {old}, 0",
        "{new} = [{old}][0]",
        "{new} = dict(a={old})['a']",
        "{new} = (lambda x: x * 2)({old})",
        "{new} = sum(x for x in ({old}, 1))",
        "{new} = 1 if {old} > 3 else 2",
        "{new} = 0\n    if {old} > 3: {new} = 1",
        "box = []; box.append({old}); {new} = box.pop()",
        "args.held = {old}; {new} = args.held",
        "{new} = 0\n    for _ in range(int({old}) % 3): {new} += 1",
    ]
    chain = [chance.choice(links).format(old=f"v{i}", new=f"v{i + 1}") for i in range(5)]
    if overwritten := chance.random() < 0.4:
        at = chance.randrange(5)
        chain.insert(at + 1, f"v{at + 1} = session.step")
    body = "\n    ".join(["v0 += 1", *chain, "train(torch.ones(2) * v5 / 1e3)", "session.end_step()"])
    verdict, texts = reported(run, f"v0 = 0\nwhile session.step < 13:\n    {body}\n")
    assert (verdict, re.findall(r"`(v\d)` does not", texts)) == (
        ("yes", []) if overwritten else ("no", ["v0"])
    )


def test_a_sample_of_a_large_value_reads_little_and_sees_both_ends() -> None:
    rows = [[index] for index in range(300_000)]
    value = {"rows": rows, "tokens": np.zeros(300_000_000, np.uint8)}
    first = digest_value(value, sampled=True)
    assert first.whole
    assert lines_run(lambda: digest_value(value, sampled=True)) < len(rows)
    value["tokens"][150_000_000] = 1  # the middle is not read
    assert first.same(digest_value(value, sampled=True))
    rows[-1][0] = -1
    assert not first.same(digest_value(value, sampled=True))


def test_an_object_with_the_address_of_a_freed_part_is_not_taken_for_registered(run: Run) -> None:
    loop = """
totals["window"] = [[] for _ in range(200)]
test_loader = torch.utils.data.DataLoader(range(3))
for batch in session.batches(loader):
    session.end_step(train(batch))
    losses = [evaluate() + x for x in test_loader]
"""
    found = []

    def ask(session: Session) -> None:
        if session.step == 2:
            held = [[] for _ in range(1000)]  # so that the next lists can only take the freed addresses
            session.state.trees["totals"]["window"].clear()
            found.append(session.script.report(session.step, stalled=False).blockers)
            held.clear()

    run(loop, ask)
    assert found == [[]]
