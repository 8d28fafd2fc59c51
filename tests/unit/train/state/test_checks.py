"""A fingerprint finds whatever a load has lost, and nothing in a sound job."""

import gc
import io
import random
from dataclasses import replace

import pytest
import torch

from gridagent.train import StateError
from gridagent.train.rank import inventory
from gridagent.train.variables.variables import plain_name
from support.moves import resume, save_at

# The scripts leave their files open, as scripts do.
pytestmark = pytest.mark.filterwarnings("ignore::ResourceWarning")


def open_files() -> set:
    gc.unfreeze()
    kinds = (io.BufferedReader, io.BufferedWriter)
    return {one for one in gc.get_objects() if type(one) in kinds and one.raw and not one.closed}


@pytest.fixture(scope="module", autouse=True)
def files_are_closed(tmp_path_factory):
    """A closed session keeps them, and their warnings would fail a test of another module."""
    before = open_files()
    yield
    for file in open_files() - before:
        if file.readable() or str(file.name).startswith(str(tmp_path_factory.getbasetemp())):
            file.close()


SCRIPT = """\
import gzip, itertools, logging, os, queue, random, sys, tempfile, time
import numpy as np
import torch
from gridagent.train import Session

folder = sys.argv[1]
net = torch.nn.Sequential(torch.nn.Linear(2, 90), torch.nn.BatchNorm1d(90), torch.nn.Linear(90, 100))
optimizer = torch.optim.AdamW(net.parameters())
generator = torch.Generator()
factor = 1.0
{before}
session = Session(model=net, optimizer=optimizer, generator=generator)
session.step = int(os.environ.get("FIRST_STEP", 0))
for step in session.steps(24):
    batch = torch.randn(4, 2, generator=generator) + random.random() + np.random.rand() + torch.rand(1)
{inside}
    (factor * net(batch)).sin().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
{after}
    session.end_step()
"""
READER = """\
for part in range(9):
    with {opener}(f"{{folder}}/{{part}}.txt", "wt") as out:
        out.write("".join(f"{{part}}.{{line}}\\n" for line in range(4)))
"""
MAP = """\
import mmap
with open(f"{folder}/a", "w+b", 0) as out:
    out.write(bytes(range(99)))
    mapped = mmap.mmap(out.fileno(), 0, prot=mmap.PROT_READ)
"""
ARCHIVE = """\
import io, tarfile
with tarfile.open(f"{folder}/a.tar", "w") as out:
    for number in range(40):
        member = tarfile.TarInfo(str(number))
        member.size = 1
        out.addfile(member, io.BytesIO(bytes([number])))
"""


def script(folder, before="", inside="", after=""):
    def indented(text):
        return "".join(f"    {line}\n" for line in text.splitlines())

    (path := folder / "train.py").write_text(
        SCRIPT.format(before=before, inside=indented(inside), after=indented(after))
    )
    return path


def flipped(name):
    def damage(state):
        flat = state[name].data.view(-1).view(torch.uint8)
        flat[random.Random(name).randrange(len(flat))] ^= 1

    return damage


def from_start(*names):
    """As if the save had missed that these entries have changed."""
    return lambda state: state.update({name: state["early"][name] for name in names})


DAMAGE = {
    "weights: model.0.bias": flipped("model/0.bias"),
    "weights: model.2.weight": flipped("model/2.weight"),
    "optimizer state: optimizer exp_avg of model.2.weight": flipped("optimizer/4/exp_avg"),
    "optimizer state: optimizer step of model.0.weight": flipped("optimizer/0/step"),
    "optimizer settings: optimizer group 0 lr": from_start("optimizer#scalars"),
    "buffers: model.1.running_var": flipped("model/1.running_var"),
    "random states: torch": from_start("rng/torch"),
    "random states: random": from_start("rng/python"),
    "random states: numpy": from_start("rng/numpy"),
    "random states: generator": from_start("rng/generator"),
    "requires_grad: model.1.bias": from_start(inventory.VARIABLES),
    "variables: factor, step, average": from_start(inventory.VARIABLES),
    "open files: file": from_start(inventory.VARIABLES),
}


@pytest.fixture(scope="module")
def changing(tmp_path_factory):
    before = READER.format(opener="open") + 'file = open(f"{folder}/0.txt")\naverage = torch.zeros(3)'
    after = """\
if step == 8:
    factor = float(file.readline()) + 0.5
    average += 1
    optimizer.param_groups[0]["lr"] /= 2
    net[1].bias.requires_grad_(False)"""
    path = script(tmp_path_factory.mktemp("job"), before, after=after)
    return path, save_at(path, 6)[1], save_at(path, 12)[1]


@pytest.mark.parametrize("found", DAMAGE)
def test_each_damaged_part_of_a_state_is_named(changing, found) -> None:
    path, early, late = changing
    state = {
        name: entry if isinstance(entry.data, bytes) else replace(entry, data=entry.data.clone())
        for name, entry in late.items()
    } | {"early": early}
    DAMAGE[found](state)
    del state["early"]
    if found.startswith(("weights", "optimizer state")):
        with pytest.raises(StateError, match=found):
            resume(path, state, 12)
    else:
        assert found in resume(path, state, 12)[1]


SOUND = {
    "clocks": ("began = time.time()", "if step == 0:\n    first = time.monotonic()\nnow = time.time()", ""),
    "own start-up values": ("name = tempfile.mktemp()\nseed = int.from_bytes(os.urandom(4))", "", ""),
    "late logs": (
        "",
        "",
        "if step == 8:\n    log = logging.getLogger('x')\n    out = open(f'{folder}/log', 'a')",
    ),
    "a queue of losses": ("losses = queue.Queue()", "", "losses.put({'loss': torch.tensor(1.0)})"),
    "a history": ("history = []", "", "history.append({'step': step, 'rows': [step] * 50})"),
    "a file for a status": (
        "status = open(f'{folder}/status', 'w+b')\nfd = os.open(f'{folder}/log', os.O_CREAT | os.O_RDWR)",
        "",
        "status.seek(0)\nstatus.write(b'%d' % step)\nos.write(fd, b'a line')",
    ),
    "a buffer for a log": (
        "import io\nlog = io.StringIO()",
        "batch += len(log.getvalue())",
        "print(step, 'é', file=log)",
    ),
    "one buffer after another": (
        "import io",
        "if step % 5 == 0:\n    piece = io.BytesIO(bytes(range(step, 99)))\nbatch += piece.read(1)[0]",
        "",
    ),
    "a save in a thread": (
        "from concurrent.futures import ThreadPoolExecutor\npool, saving = ThreadPoolExecutor(1), None",
        "saving and saving.result()",
        "saving = pool.submit(torch.save, net.state_dict(), f'{folder}/last.pt')",
    ),
    "slices of a map": (
        MAP,
        "batch += mapped[step]",
        "",
    ),
    "members of an archive by name": (
        f"{ARCHIVE}archive = tarfile.open(f'{{folder}}/a.tar')",
        "batch += archive.extractfile(str(step)).read()[0]",
        "",
    ),
    "rows of one file after another": (
        READER.format(opener="open")
        + 'import csv\npart, rows = 0, csv.DictReader(open(f"{folder}/0.txt"), "x")',
        'if step % 4 == 0:\n    rows = csv.DictReader(open(f"{folder}/{step // 4}.txt"), "x")\n'
        "batch += float(next(rows)['x'])",
        "",
    ),
    "one mapped shard after another": (
        "for part in range(9):\n    np.save(f'{folder}/{part}.npy', np.arange(18).reshape(9, 2) + part)",
        "if step % 5 == 0:\n    shard = np.load(f'{folder}/{step // 5}.npy', mmap_mode='r')[2:, 1]\n"
        "batch += int(shard[step % 5])",
        "",
    ),
    "numbers that are shared": (
        "import array, multiprocessing\nepoch, sums = multiprocessing.Value('i'), array.array('f', [0])",
        "batch += epoch.value + sums[0]",
        "epoch.value = step // 6\nsums[0] += 1",
    ),
    "a later precision": (
        "torch.set_float32_matmul_precision('highest')",
        "batch *= len(torch.get_float32_matmul_precision())",
        "if step in (8, 23):\n    torch.set_float32_matmul_precision('high' if step == 8 else 'highest')",
    ),
    "readline": (
        READER.format(opener="open") + 'part, file = 0, open(f"{folder}/0.txt")',
        'if not (line := file.readline()):\n    part += 1\n    file = open(f"{folder}/{part}.txt")\n'
        "    line = file.readline()\nbatch += float(line)",
        "",
    ),
    **{
        f"a generator over {opener}": (
            READER.format(opener=opener) + f"def lines():\n    for part in range(9):"
            f"\n        with {opener}(f'{{folder}}/{{part}}.txt', 'rt') as file:"
            "\n            for line in file:\n                yield float(line)\nreading = lines()",
            "batch += next(reading)",
            "",
        )
        for opener in ("open", "gzip.open")
    },
}


@pytest.mark.parametrize("as_checkpoint", [True, False])
@pytest.mark.parametrize("name", SOUND)
def test_a_sound_job_continues_exactly_and_without_doubt(tmp_path, name, as_checkpoint) -> None:
    path = script(tmp_path, *SOUND[name])
    steps, state, stuck = save_at(path, 14)
    assert (stuck, resume(path, state, 14, as_checkpoint=as_checkpoint)) == ([], (steps[-1], "", []))


LEFT_BEHIND = {
    "source": (
        READER.format(opener="open") + "import mmap\nsource = None",
        'if step % 5 == 0:\n    with open(f"{folder}/{step // 5}.txt") as file:\n'
        "        source = mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ)\nbatch += source.read(1)[0]",
    ),
    "pipe": (
        "import subprocess\npipe = subprocess.Popen(['seq', '99'], stdout=-1).stdout",
        "batch += int(next(pipe))",
    ),
    "ahead": (
        "ahead = queue.Queue()\nahead.put(torch.ones(2))",
        "ahead.put(torch.randn(2))\nbatch += ahead.get()",
    ),
    "tokens": (
        "tokens = queue.SimpleQueue()\ntokens.put([0] * 9)",
        "tokens.put([step] * 9)\nbatch += tokens.get()[0]",
    ),
    "fetched": (
        "from concurrent.futures import ThreadPoolExecutor\npool = ThreadPoolExecutor(1)\n"
        "fetched = pool.submit(torch.ones, 2)",
        "batch += fetched.result()\nfetched = pool.submit(torch.full, (2,), step)\nfetched.result()",
    ),
    "mapped": (
        MAP,
        "batch += mapped.read(1)[0]",
    ),
    "buffer": ("import io\nbuffer = io.BytesIO(bytes(range(99)) * 20_000)", "batch += buffer.read(1)[0]"),
    "archive": (f"{ARCHIVE}archive = tarfile.open(f'{{folder}}/a.tar')", "batch += int(archive.next().name)"),
}


@pytest.mark.parametrize("name", LEFT_BEHIND)
def test_a_place_that_no_save_has_is_named_while_the_job_is_healthy(tmp_path, name) -> None:
    path = script(tmp_path, *LEFT_BEHIND[name])
    _, state, stuck = save_at(path, 14)
    assert [text.split("`")[1] for text in stuck] == [name]
    root = "(handles)." if name in ("mapped", "archive") else ""  # read in place since the start-up
    assert resume(path, state, 14)[2] == [f"{root}__main__.{name}"]


CHANGED_INSIDE = {
    "settings": (
        "import configparser\nsettings = configparser.ConfigParser()\nsettings['loss'] = {'factor': 1}",
        "settings['loss']['factor'] = str(step // 8)",
    ),
    "own": ("import threading\nown = threading.local()\nown.count = 0", "own.count += 1"),
    "fd": (MAP + "fd = os.open(f'{folder}/a', os.O_RDONLY)", "batch += os.read(fd, 1)[0]"),
    "both": (MAP + "both = open(f'{folder}/a', 'r+b')", "batch += both.read(1)[0]"),
    "work": ("work = queue.Queue()\nlist(map(work.put, range(99)))", "work.get()"),
}


@pytest.mark.parametrize("name", CHANGED_INSIDE)
def test_a_change_inside_a_handle_is_named_while_the_job_is_healthy(tmp_path, name) -> None:
    _, state, stuck = save_at(script(tmp_path, *CHANGED_INSIDE[name]), 14)
    assert [text.split("`")[1] for text in stuck] == [name]
    assert [plain_name(one.name) for one in inventory.received_variables(state)[0].stuck()] == [name]


def test_a_late_hook_on_a_gradient_is_named_at_the_save_and_at_the_load(tmp_path) -> None:
    path = script(
        tmp_path, after="if step == 8:\n    net[0].weight.register_hook(lambda gradient: 0 * gradient)"
    )
    _, state, stuck = save_at(path, 14)
    assert "its hooks have changed" in stuck[0]
    assert "variables: model.0(hooks)" in resume(path, state, 14)[1]


SCHEDULES = {
    "a number": ("", "factor = 0.1 if step >= 5 else 1.0"),
    "a text": ("phase = 'early'", "phase = 'late' if step >= 5 else 'early'\nfactor = len(phase)"),
    "a list": ("held = [1.0]", "held[0] = 0.1 if step >= 5 else 1.0"),
    "a dict": ("held = {0: 1.0}", "held[0] = 0.1 if step >= 5 else 1.0"),
    "a tensor": ("held = torch.ones(1)", "if step in (5, 10):\n    held.fill_(0.1)"),
    "a function": ("choose = min", "choose = max if step >= 5 else min\nfactor = choose(1, 2)"),
}


@pytest.mark.parametrize("name", SCHEDULES)
def test_a_checkpoint_does_not_depend_on_when_its_writer_has_joined(tmp_path, monkeypatch, name) -> None:
    before, after = SCHEDULES[name]
    before = f"held, phase, choose = [1.0], '', min\n{before}"
    inside = "batch *= held[0] * len(phase or '1') * choose(1, 2)"
    path = script(tmp_path, before, inside, after)
    steps, early, _ = save_at(path, 12)
    with monkeypatch.context() as late_start:
        late_start.setenv("FIRST_STEP", "10")  # a spare warms up at its rank's step
        _, late, _ = save_at(path, 16, (early, 12))
    assert resume(path, late, 16) == (steps[-1], "", [])


def test_a_checkpoint_brings_no_start_up_value_of_an_earlier_process(tmp_path, monkeypatch) -> None:
    """Such as a time limit, which must begin anew."""
    path = script(tmp_path, "limit = os.environ['LIMIT']", after="open(f'{folder}/seen', 'w').write(limit)")
    monkeypatch.setenv("LIMIT", "first")
    early = save_at(path, 12)[1]
    monkeypatch.setenv("LIMIT", "spare")
    late = save_at(path, 16, (early, 12))[1]
    assert (tmp_path / "seen").read_text() == "first"
    monkeypatch.setenv("LIMIT", "new")
    assert resume(path, late, 16)[1] == ""
    assert (tmp_path / "seen").read_text() == "new"


def test_what_a_late_first_step_sets_is_in_the_checkpoint(tmp_path, monkeypatch) -> None:
    """The writer has resumed from the script's own checkpoint, and the next process has not."""
    after = "if step == 10:\n    factor = 0.1\n    stages.append(2)\n    net[0].requires_grad_(False)"
    path = script(tmp_path, "stages = [1]", "batch *= stages[-1]", after)
    with monkeypatch.context() as late_start:
        late_start.setenv("FIRST_STEP", "10")
        steps, state, _ = save_at(path, 16)
    assert resume(path, state, 16) == (steps[-1], "", [])


def seen_after_resume(path, monkeypatch, variable) -> str:
    """Save with a variable at 1, and continue with it at 2."""
    monkeypatch.setenv(variable, "1")
    state = save_at(path, 12)[1]
    monkeypatch.setenv(variable, "2")
    resume(path, state, 12)
    return (path.parent / "seen").read_text()


def test_what_a_script_sets_between_its_session_and_its_loop_is_start_up(tmp_path, monkeypatch) -> None:
    path = script(tmp_path, after="open(f'{folder}/seen', 'w').write(str(limit))")
    path.write_text(path.read_text().replace("for step in", "limit = int(os.environ['LIMIT'])\nfor step in"))
    assert seen_after_resume(path, monkeypatch, "LIMIT") == "2"


def test_a_job_of_another_size_keeps_what_its_own_first_step_has_derived(tmp_path, monkeypatch) -> None:
    inside = "if step == 0:\n    share = int(os.environ['WORLD_SIZE'])"
    path = script(tmp_path, "", inside, "open(f'{folder}/seen', 'w').write(str(share))")
    assert seen_after_resume(path, monkeypatch, "WORLD_SIZE") == "2"


def test_a_process_may_begin_with_the_groups_that_training_has_added(tmp_path, monkeypatch) -> None:
    """Its script has resumed by itself, from a later step."""
    add = "optimizer.add_param_group({'params': net[2].parameters()})"
    before = f"optimizer = torch.optim.AdamW(net[:2].parameters())\nif 'RESUMED' in os.environ:\n    {add}"
    after = f"net.zero_grad()\nif step == 6 and len(optimizer.param_groups) == 1:\n    {add}"
    path = script(tmp_path, before, after=after)
    steps, state, _ = save_at(path, 12)
    monkeypatch.setenv("RESUMED", "1")
    assert resume(path, state, 12) == (steps[-1], "", [])


SHUFFLING_STREAM = """\
import pathlib, random, torch
from gridagent.train import Session

class Rows(torch.utils.data.IterableDataset):
    def __init__(self):
        self.files = [pathlib.Path(str(part)) for part in range(5)]
        self.chance, self.passes = random.Random(0), 0
    def __iter__(self):
        self.passes += 1
        self.chance.shuffle(self.files)
        waiting = []
        for file in self.files:
            waiting += [torch.tensor([int(file.name), row * self.passes]).float() for row in range(4)]
            while len(waiting) > 3:
                yield waiting.pop(self.chance.randrange(len(waiting)))

net, loader = torch.nn.Linear(2, 1), torch.utils.data.DataLoader(Rows(), 2)
optimizer = torch.optim.AdamW(net.parameters())
session = Session(model=net, optimizer=optimizer, loader=loader)
for epoch in session.epochs(4):
    for batch in session.batches(loader):
        net(batch).sin().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        session.end_step()
"""


@pytest.mark.parametrize("step", [5, 9, 14, 19])
def test_a_stream_that_shuffles_by_its_own_generator_continues_in_any_pass(tmp_path, step) -> None:
    (path := tmp_path / "train.py").write_text(SHUFFLING_STREAM)
    steps, state, stuck = save_at(path, step)
    assert (stuck, resume(path, state, step)) == ([], (steps[-1], "", []))
