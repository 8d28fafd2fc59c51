"""Each save of a watched loop continues exactly, or the watcher has refused the loop and named the reason."""

import random
import textwrap

import pytest

from support.jobs.watched_script import run, saves_in
from support.marks import in_full

HEAD = """\
import copy, gc, itertools, queue, random, sys, threading
import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset

class Noisy(Dataset):
    def __len__(self):
        return 24
    def __getitem__(self, index):
        return torch.full((4,), index / 24) + torch.rand(4)

torch.manual_seed(0)
random.seed(0)
model = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Dropout(0.2), nn.Linear(8, 1))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
loader = DataLoader(Noisy(), 4, shuffle=True)
extra = []

def learn(batch):
    optimizer.zero_grad()
    model(batch).square().mean().backward()
    optimizer.step()

"""
TAIL = """
result = [one.tolist() for one in (*model.state_dict().values(), *extra, torch.rand(1))]
"""
EPOCHS = """
for epoch in range(3):
    for batch in loader:
        learn(batch)
"""
SAVED = {
    "two fors": EPOCHS,
    "a function for each epoch, with a generator that logs": """
        def logged(batches):
            for index, batch in enumerate(batches):
                yield batch
                extra.append(torch.tensor(index))
        def one_epoch():
            for batch in logged(loader):
                learn(batch)
        for epoch in range(3):
            one_epoch()
        """,
    "a prefetcher with two yields": """
        def prefetched():
            held = None
            for batch in loader:
                if held is not None:
                    yield held
                held = batch
            yield held
        def one_epoch():
            for index, batch in enumerate(prefetched()):
                learn(batch)
        for epoch in range(3):
            one_epoch()
        """,
    "while True, with a batch ahead and gc.freeze": """
        def cycle():
            while True:
                yield from loader
        batches, step = cycle(), 0
        batch = next(batches)
        while True:
            learn(batch)
            batch = next(batches)
            step += 1
            gc.freeze()
            if step == 16:
                break
        """,
    "while with a test, continue, and a new iterator": """
        def main():
            batches, count = iter(loader), 0
            while count < 30:
                try:
                    batch = next(batches)
                except StopIteration:
                    batches = iter(loader)
                    continue
                count += 1
                model(batch).square().mean().backward()
                if count % 2:
                    continue
                optimizer.step()
                optimizer.zero_grad()
                if count % 6:
                    continue
                extra.append(torch.rand(1))
        main()
        """,
    "accumulation, a scaler, a schedule and an EMA": """
        scaler = torch.amp.GradScaler("cpu", growth_interval=3)
        schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.1, total_steps=15)
        average = copy.deepcopy(model).requires_grad_(False)
        for step in range(14):
            for micro in range(2):
                scaler.scale(model(torch.rand(4, 4)).square().mean()).backward()
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
            schedule.step()
            for kept, one in zip(average.parameters(), model.parameters()):
                kept.data.lerp_(one.data, 0.1)
        extra += average.parameters()
        """,
    "a variable that only the loop's first instruction reads": """
        def main():
            ahead, step = torch.rand(4, 4), 0
            while step < 12:
                batch = ahead
                learn(batch)
                ahead, step = torch.rand(4, 4), step + 1
        main()
        """,
    "two optimizers, one of which begins late": """
        critic = nn.Linear(1, 1)
        others = [optimizer, torch.optim.Adam(critic.parameters())]
        for epoch in range(3):
            for batch in loader:
                for one in others:
                    one.zero_grad()
                critic(model(batch)).mean().backward()
                for one in others[: 1 + epoch]:
                    one.step()
        extra += critic.parameters()
        """,
    "an epoch that ends with break, and an evaluation": """
        for epoch in range(4):
            for index, batch in enumerate(loader):
                learn(batch)
                if index == 3:
                    break
            with torch.no_grad():
                extra.append(sum(model(batch).sum() for batch in DataLoader(Noisy(), 12, shuffle=True)))
        """,
    "an evaluation on the training loader in mid-epoch": """
        for epoch in range(2):
            for index, batch in enumerate(loader):
                learn(batch)
                if index == 2:
                    extra.append(sum(batch.sum() for batch in loader))
        """,
    "persistent workers, also of the evaluation": """
        loader = DataLoader(Noisy(), 4, shuffle=True, num_workers=1, persistent_workers=True)
        held_out = DataLoader(torch.rand(8, 4), 4, num_workers=1, persistent_workers=True)
        for epoch in range(3):
            for batch in loader:
                learn(batch)
            extra.append(sum(model(batch).sum() for batch in held_out).detach())
        """,
    "a subclass, and a second loader that is read along": """
        class Doubled(DataLoader):
            def __iter__(self):
                for batch in super().__iter__():
                    yield 2 * batch
        other = Doubled(Noisy(), 4, shuffle=True)
        for epoch in range(3):
            for one, two in zip(loader, other):
                learn(one + two)
        """,
    "a compiled model": "inner, model = model, torch.compile(model, backend='eager')\n" + EPOCHS,
    "Accelerate": """
        from accelerate import Accelerator
        accelerator = Accelerator(cpu=True, gradient_accumulation_steps=2)
        model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
        for epoch in range(5):
            for batch in loader:
                with accelerator.accumulate(model):
                    accelerator.backward(model(batch).square().mean())
                    optimizer.step()
                    optimizer.zero_grad()
        """,
    "Fabric": """
        from lightning.fabric import Fabric
        fabric = Fabric(accelerator="cpu")
        model, optimizer = fabric.setup(model, optimizer)
        loader = fabric.setup_dataloaders(loader)
        for epoch in range(3):
            for batch in loader:
                optimizer.zero_grad()
                fabric.backward(model(batch).square().mean())
                optimizer.step()
        """,
}
#: The script, and what the refusal must name.
REFUSED = {
    "itertools.cycle": (
        "batches = itertools.cycle(loader)\nfor step in range(9):\n    learn(next(batches))",
        "`batches`",
    ),
    "a new loader in each epoch": (EPOCHS.replace("in loader", "in DataLoader(Noisy(), 4)"), "loop"),
    "a late hook": (
        EPOCHS + "    model[0].weight.register_hook(lambda gradient: 2 * gradient)\n",
        "hooks have changed",
    ),
    "gradients that add up": (
        """
        critic = nn.Linear(1, 1)
        rare = torch.optim.SGD(critic.parameters(), 0.1)
        for step in range(12):
            optimizer.zero_grad()
            critic(model(torch.rand(4, 4))).mean().backward()
            optimizer.step()
            if step % 8 == 7:
                rare.step()
                rare.zero_grad()
        """,
        "`rare`",
    ),
    "a thread that reads ahead": (
        """
        waiting, batches = queue.Queue(), iter(loader)
        (thread := threading.Thread(target=lambda: list(map(waiting.put, batches)))).start()
        thread.join()
        for step in range(6):
            learn(waiting.get())
        """,
        "another thread",
    ),
    "two passes at once": (
        "for epoch in range(2):\n    for one, two in zip(loader, loader):\n        learn(one + two)",
        "two passes",
    ),
    "a second loop": (
        "".join(f"for step in range({steps}):\n    learn(torch.rand(4, 4))\n" for steps in (3, 40)),
        "outside of the loop at train.py:",
    ),
    "a new model in each fold": (
        """
        for fold in range(2):
            model = nn.Linear(4, 1)
            optimizer = torch.optim.SGD(model.parameters(), 0.1)
            for step in range(40 if fold else 6):
                learn(torch.rand(4, 4))
        """,
        "another model",
    ),
    "no loop": ("learn(torch.rand(4, 4))", "no loop"),
}
_COSTLY = ("a compiled model", "Accelerate", "Fabric")


def script_of(body):
    return HEAD + textwrap.dedent(body) + TAIL


def check_saves(text, folder, count):
    """Return the watched run, after so many of its saves have ended like the script without a watcher."""
    expected = run(text, folder, is_watched=False).result
    watched = run(text, folder)
    assert watched.result == expected
    saves = saves_in(folder)
    for save in saves[:: -max(1, len(saves) // count)] if not watched.refusal else ():
        assert run(text, folder, load=save) == (expected, "", []), f"from step {save.stem}"
    return watched


@pytest.mark.parametrize("name", SAVED)
def test_a_loop_continues_exactly(tmp_path, name):
    assert check_saves(script_of(SAVED[name]), tmp_path, 1 if name in _COSTLY else 4).refusal == ""
    assert len(saves_in(tmp_path)) >= 8


@pytest.mark.parametrize("name", REFUSED)
def test_a_loop_that_no_save_could_hold_is_refused_and_unharmed(tmp_path, name):
    body, named = REFUSED[name]
    assert named in check_saves(script_of(body), tmp_path, 1).refusal


def test_a_debugger_keeps_its_trace_function(tmp_path):
    body = "sys.settrace(trace := lambda *_: None)\n" + EPOCHS + "assert sys.gettrace() is trace\n"
    assert check_saves(script_of(body), tmp_path, 1).refusal in (
        "",  # from Python 3.12 on, the watcher needs none
        "its loop cannot be saved, since a debugger or a coverage tool traces the script",
    )


def generated_loop(seed):
    """Return a loop of random parts: how it reads, what encloses its steps, and what follows them."""
    chance = random.Random(seed)
    workers = chance.choice(("", "", ", num_workers=1", ", num_workers=2, persistent_workers=True"))
    lines = [f"loader = DataLoader(Noisy(), {chance.choice((2, 3, 4, 6))}, shuffle=True{workers})"]
    batches = "loader"
    for depth in range(chance.randrange(3)):
        body = chance.choice(
            (
                "    yield from source",
                "    for one in source:\n        yield one + random.random()",
                "    kept = []\n    for one in source:\n        kept.append(one)\n"
                "        if len(kept) > 1:\n            yield kept.pop(0)\n    yield from kept",
            )
        )
        lines.append(f"def wrap_{depth}(source):\n{body}")
        batches = f"wrap_{depth}({batches})"
    after = chance.sample(
        (
            "optimizer.param_groups[0]['lr'] *= 0.95",
            "seen['batches'] = seen.get('batches', 0) + 1",
            "if index == 3: break",
            "if index % 2: continue",
            "extra.append(torch.tensor(random.random() + len(seen)))",
        ),
        3,
    )
    filler = ["len(seen) + len(extra)"] * chance.choice((0, 40))  # a long jump has an instruction before it
    steps = textwrap.indent("\n".join(["learn(batch)", *filler, *after]), "    ")
    loop = chance.choice(
        (
            f"for index, batch in enumerate({batches}):\n{steps}",
            f"batches, index = iter({batches}), -1\n"
            f"while (batch := next(batches, None)) is not None:\n    index += 1\n{steps}",
        )
    )
    inner = textwrap.indent(loop, "    ")
    outer = chance.choice(
        ("for epoch in range(5):\n{}", "def one_epoch():\n{}\nfor _ in range(5): one_epoch()")
    )
    return "\n".join([*lines, "seen = {}", outer.format(inner)]) + "\n"


@pytest.mark.parametrize("seed", [*range(6), *in_full(*range(6, 60))])
def test_a_generated_loop_continues_exactly(tmp_path, seed):
    assert check_saves(script_of(generated_loop(seed)), tmp_path, 3).refusal == ""
