"""Write training scripts that keep state in many ordinary ways, and change it before and after any move.

A script takes a folder, and writes its losses there. It has 7 steps in an epoch.
"""

import random
import textwrap
from typing import NamedTuple

#: The first value, a statement that changes `{x}`, and a number that depends on it. `k` is the step.
KINDS = {
    "counter": ("0", "{x} += 1 + rank", "{x}"),
    "mean": ("1.0", "{x} = 0.9 * {x} + 0.1 * math.sin(k + rank)", "{x}"),
    "flag": ("False", "{x} = not {x}", "int({x})"),
    "text": ("'a'", "{x} = {x}[-5:] + str(k)", "sum(map(ord, {x}))"),
    "history": ("[]", "{x}.append({{'step': k, 'rank': rank}})", "sum(row['step'] for row in {x})"),
    "window": ("collections.deque([1], maxlen=3)", "{x}.append(k * k)", "sum({x})"),
    "set": ("set()", "{x}.add(k % 11)", "len({x})"),
    "metrics": (
        "{'train': collections.defaultdict(list)}",
        "{x}['train'][f'm{{k % 3}}'].append(k)",
        "sum(map(sum, {x}['train'].values()))",
    ),
    "tally": ("collections.Counter()", "{x}[k % 4, 'a'] += k", "sum({x}.values())"),
    "cache": (
        "collections.OrderedDict(a=1, b=2, c=3)",
        "{x}.move_to_end(next(iter({x})))",
        "next(iter({x}.values()))",
    ),
    "heap": ("[0]", "heapq.heappush({x}, -k)", "{x}[0]"),
    "tuple": ("Pair(0, ())", "{x} = Pair({x}.count + 1, (k, [k]))", "{x}.count + len({x}.last)"),
    "enum": ("Phase.A", "{x} = Phase(1 + {x}.value % 3)", "{x}.value"),
    "tensor": ("torch.zeros(3)", "{x}.add_(k + rank)", "{x}.sum().item()"),
    "data": ("torch.ones(3)", "{x}.data.mul_(0.9)", "{x}.sum().item()"),
    "new tensor": ("torch.zeros(2)", "{x} = torch.cat([{x}[-4:], torch.rand(1)])", "{x}.sum().item()"),
    "array": ("np.zeros((2, 2))", "{x}[k % 2] += k", "float({x}.sum())"),
    "lazy": ("None", "{x} = {x} or Meter(); {x}.add(k)", "{x}.total if {x} else 0"),
    "alias": ("[[0]] * 2", "{x}[0][0] += k", "{x}[1][0]"),
    "view": ("(lambda t: (t, t[1:]))(torch.zeros(3))", "{x}[0].add_(1)", "{x}[1].sum().item()"),
    "function": ("math.sin", "{x} = math.cos if {x} is math.sin else math.sin", "{x}(1.0)"),
    "lambda": ("lambda: 0", "{x} = (lambda at: lambda: at)(k)", "{x}()"),
    "partial": ("functools.partial(max, 0)", "{x} = functools.partial(max, k)", "{x}(1)"),
    "numpy random": ("np.random.default_rng(rank)", "{x}.random()", "{x}.random()"),
    "python random": ("random.Random(rank)", "{x}.random()", "{x}.gauss(0, 1)"),
    "torch random": (
        "torch.Generator().manual_seed(rank)",
        "torch.rand(1, generator={x})",
        "torch.rand(1, generator={x}).item()",
    ),
    "count": ("itertools.count()", "next({x})", "next({x})"),
    "generator": ("squares()", "next({x})", "next({x})"),
    "module": ("nn.BatchNorm1d(2)", "{x}(torch.rand(4, 2))", "{x}.running_mean.sum().item()"),
    "cycle": ("itertools.cycle([1, 2, 3, 4, 5])", "next({x})", "next({x})"),
}
#: Its position cannot be read, which the plan must say.
HIDDEN = {"cycle"}
#: How `{n}` is made in `main`, how it is written, and the module-level code that it needs.
PLACES = [
    ("{n} = {v}", "{n}", ""),
    ("global {n}; {n} = {v}", "{n}", ""),
    ("config.{n} = {v}", "config.{n}", ""),
    ("settings['deep'][0]['{n}'] = {v}", "settings['deep'][0]['{n}']", ""),
    ("model.module.{n} = [{v}]", "model.module.{n}[0]", ""),
    ("optimizer.{n} = {v}", "optimizer.{n}", ""),
    ("Meter.{n} = [{v}]", "Meter.{n}[0]", ""),
    ("squares.{n} = {v}", "squares.{n}", ""),
    ("{n} = Slotted({v})", "{n}.value", ""),
    ("{n} = boxed({v})", "{n}()[0]", ""),
    ("{n}()[0] = {v}", "{n}()[0]", "def {n}(box=[None]):\n    return box\n"),
    ("registered['{n}'] = {v}", "registered['{n}']", ""),
]
WHEN = ["True", "k % 3 == 0", "k == 6", "k in (5, 40)", "k >= 7", "k % 7 == 6"]
LOOPS = [
    "for epoch in range(10):\n    sampler.set_epoch(epoch)\n    for x in session.batches(loader):",
    "for epoch in session.epochs(10):\n    sampler.set_epoch(epoch)\n    for at, x in"
    " enumerate(session.batches(loader)):",
    "for at in range(70):\n    for x in [torch.rand(4, 4) + at]:",
    "while session.step < 70:\n    for x in [torch.rand(4, 4)]:",
]
HEAD = """\
import argparse, collections, dataclasses, enum, functools, heapq, itertools, math, random, sys
import numpy as np
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler
from gridagent.train import Session

Pair = collections.namedtuple("Pair", "count last")
Phase = enum.Enum("Phase", "A B C")
config, settings = argparse.Namespace(), {"deep": [{}]}

@dataclasses.dataclass(slots=True)
class Slotted:
    value: object

class Meter:
    total = 0
    def add(self, value):
        self.total += value

def boxed(value):
    box = [value]
    return lambda: box

def squares():
    at = 0
    while True:
        at += 1
        yield at * at

"""
MAIN = """\
def main():
    if not dist.is_initialized():
        dist.init_process_group("gloo")
    rank, registered = dist.get_rank(), {{}}
    torch.manual_seed(0)
    rows = torch.rand(28 * dist.get_world_size(), 4)
    sampler = DistributedSampler(rows)
    loader = DataLoader(rows, 4, sampler=sampler)
    model = nn.parallel.DistributedDataParallel(nn.Linear(4, 1))
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    log = open(f"{{sys.argv[1]}}/losses-{{rank}}.txt", "w")
{first}
    session = Session(model=model, optimizer=optimizer, registered=registered, loader={loader})
{loop}
            with session.attempt():
                k = session.step
{before}
                loss = (model(x) - math.sin({numbers})).square().mean()
                loss.backward()
                optimizer.step()
                optimizer.zero_grad()
{after}
                print(k, loss.item().hex(), file=log, flush=True)
                session.end_step(loss=loss)
    log.close()
    dist.destroy_process_group()

main()
"""


class Generated(NamedTuple):
    text: str
    has_hidden_state: bool


def generate(seed, *, hidden=True):
    chance = random.Random(seed)
    kinds = chance.sample(sorted(KINDS.keys() - (set() if hidden else HIDDEN)), 5)
    head, parts, numbers = HEAD, {"first": [], "before": ["pass"], "after": ["pass"]}, []
    for index, kind in enumerate(kinds):
        (first, change, number), (made, written, needs) = KINDS[kind], chance.choice(PLACES)
        name = f"state{index}"
        x = written.format(n=name)
        head += needs.format(n=name)
        parts["first"].append(made.format(n=name, v=first))
        parts[chance.choice(["before", "after"])].append(f"if {chance.choice(WHEN)}: {change.format(x=x)}")
        numbers.append(f"({number.format(x=x)})")
    loop = chance.choice(LOOPS)
    main = MAIN.format(
        **{
            name: textwrap.indent("\n".join(lines), " " * (4 if name == "first" else 16))
            for name, lines in parts.items()
        },
        loader="loader" if "loader" in loop else None,
        loop=textwrap.indent(loop, "    "),
        numbers=" + ".join(numbers),
    )
    return Generated(head + main, not HIDDEN.isdisjoint(kinds))
