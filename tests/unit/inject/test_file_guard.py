"""A process that does not hold its rank changes no file of the job, whichever code asks."""

import contextlib
import itertools
import os
import random
import shutil
import subprocess
import tempfile
from pathlib import Path
from types import SimpleNamespace

import pytest
import safetensors.numpy  # noqa: F401  (the start-up hook reports a later import)
import torch
from torch.utils.file_baton import FileBaton

from gridagent.inject.files.first_start import FirstStart
from gridagent.inject.files.guard import FileGuard
from gridagent.inject.files.repeated_steps import RepeatedSteps
from gridagent.inject.files.rules import FilePhase
from gridagent.runner.hook import SITE
from support.pythons import older_pythons

CHANGES = [
    "os.remove('out/log')",
    "Path('out/log').unlink()",
    "open('out/log', 'w').write('new')",
    "Path('out/log').write_text('new')",
    "open('out/log', 'a').write('new')",
    "file = open('out/log', 'r+'); assert file.read() == 'old'; file.write('new'); file.close()",
    "os.write(os.open('out/log', os.O_WRONLY | os.O_APPEND), b'new')",
    "open('out/log', 'w', opener=os.open).write('new')",
    "os.truncate('out/log', 0)",
    "os.rename('out/log', 'out/log.1')",
    "shutil.move('out', 'old')",
    "shutil.copy('out/step-1/model.pt', 'out/log')",
    "shutil.rmtree('out'); os.makedirs('out/step-1')",
    "os.rmdir('out/empty')",
    "torch.save(1, 'out/step-1/model.pt')",
    "Path('out/log.tmp').write_text('new'); os.replace('out/log.tmp', 'out/log')",
    "descriptor, name = tempfile.mkstemp(dir='out'); os.close(descriptor); os.replace(name, 'out/log')",
    "name = tempfile.mkdtemp(dir='out'); Path(name, 'x').touch(); os.rename(name, 'out/step-1')",
    "os.remove('out/latest'); os.symlink('step-2', 'out/latest')",
    "os.symlink('step-2', 'out/new'); os.rename('out/new', 'out/latest')",
]
#: These do not look Python's `open` up when they write.
BY_OTHER_ROUTES = [
    "import tarfile; tarfile.open('out/log', 'w').close()",
    "import bz2; bz2.open('out/log', 'w').close()",
    "import safetensors.numpy; safetensors.numpy.save_file({'a': torch.ones(1).numpy()}, 'out/log')",
]
COMMANDS = [
    "assert not os.system('rm -rf out'); os.makedirs('out/step-1')",
    "assert not os.system('cd out && /bin/rm -r -- * && mkdir step-1 && ln -s step-2 latest')",
    "subprocess.run(['/bin/rm', Path('out/log')], check=True)",
    "subprocess.run(args='rmdir out/empty; truncate -s 0 out/log', shell=True, check=True, env={})",
    "subprocess.check_call(['bash', '-ec', 'ls | xargs rm -rf; mkdir -p out; unlink out/log'])",
    "subprocess.check_call(['find', 'out', '-name', '*.pt', '-delete'], cwd='.')",
    "with os.popen('mv out/log out/step-1/model.pt && echo moved') as out: assert out.read() == 'moved\\n'",
    "Path('own').write_text('new'); assert not os.system('rm own out/log')",
]
HELD = [FilePhase.START_UP, FilePhase.AFTER_SKIPPED_RUN, FilePhase.WARM_UP]


@pytest.fixture(autouse=True)
def job_files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for folder in ("out/step-1", "out/empty"):
        os.makedirs(folder)
    for name in ("out/log", "out/step-1/model.pt"):
        Path(name).write_text("old")
    os.symlink("step-1", "out/latest")


def tree():
    return {
        str(path): os.readlink(path) if path.is_symlink() else path.is_file() and path.read_bytes()
        for path in Path().rglob("*")
    }


@contextlib.contextmanager
def held(protected):
    outputs = FileGuard()
    outputs.enter(protected)
    try:
        yield outputs
    finally:
        outputs.release()


def run(code, file="/venv/site-packages/library.py"):
    names = {"os": os, "shutil": shutil, "tempfile": tempfile, "torch": torch, "Path": Path}
    names["subprocess"] = subprocess
    exec(compile(code, file, "exec"), names := {**names, "__name__": "library"})
    return names


@pytest.mark.filterwarnings("ignore::ResourceWarning", "ignore::pytest.PytestUnraisableExceptionWarning")
@pytest.mark.parametrize("file", ["/venv/site-packages/library.py", "/home/ann/train.py"])
@pytest.mark.parametrize("protected", HELD)
@pytest.mark.parametrize("change", CHANGES + BY_OTHER_ROUTES)
def test_no_file_of_the_job_changes(change, protected, file):
    before = tree()
    with held(protected) as outputs:
        run(change, file)
        with outputs.suspended():
            assert tree() == before


@pytest.mark.filterwarnings("ignore::ResourceWarning", "ignore::pytest.PytestUnraisableExceptionWarning")
@pytest.mark.parametrize("seed", range(20))
def test_nor_by_several_changes_in_any_order(seed):
    before, chance = tree(), random.Random(seed)
    with held(chance.choice(HELD)) as outputs:
        run("\n".join(chance.sample(CHANGES, 8)))
        with outputs.suspended():
            assert tree() == before


@pytest.mark.parametrize("protected", HELD)
def test_a_library_makes_rewrites_reads_and_removes_files_of_its_own(protected):
    before = tree()
    with held(protected):
        run(
            "os.makedirs('out/index/a'); Path('out/index/a/x').write_text('1')\n"
            "os.rename('out/index', 'index')\n"
            "Path('index/a/x').write_text('2'); assert Path('index/a/x').read_text() == '2'\n"
            "shutil.rmtree('index')\n"
            "with tempfile.TemporaryDirectory(dir='.') as name: os.system(f'touch {name}/by-a-child')"
        )
        assert tree() == before


def test_files_that_are_still_open_continue_at_their_real_ends():
    with held(FilePhase.START_UP):
        names = run("file, descriptor = open('out/log', 'w'), os.open('out/log', os.O_WRONLY | os.O_TRUNC)")
        names["file"].write("lost")
    with names["file"] as file:
        file.write(" one")
    os.write(names["descriptor"], b" two")
    os.close(names["descriptor"])
    assert Path("out/log").read_text() == "old one two"


def test_a_job_that_resumes_starts_up_as_usual():
    with held(FilePhase.AWAITING_CHECKPOINT):
        run("shutil.rmtree('out')")
    assert tree() == {}


def test_a_folder_in_a_cache_is_protected_unless_it_is_a_known_tools(monkeypatch):
    monkeypatch.setenv("HF_HOME", os.getcwd())
    for name in (".cache/nanochat/model.pt", ".triton/kernel"):
        Path(name).parent.mkdir(parents=True)
        Path(name).touch()
    with held(FilePhase.START_UP):
        run("os.remove('.cache/nanochat/model.pt'); os.remove('.triton/kernel')")
    assert (os.listdir(".cache/nanochat"), os.listdir(".triton")) == (["model.pt"], [])


def test_a_guarded_function_keeps_its_attributes():
    is_safe = shutil.rmtree.avoids_symlink_attacks
    with held(FilePhase.START_UP):
        assert shutil.rmtree.avoids_symlink_attacks is is_safe


def test_a_build_of_an_extension_releases_its_lock_in_shadow_steps():
    baton = FileBaton("out/empty/lock")
    with held(FilePhase.WARM_UP) as outputs:
        outputs.set_shadow_steps(True)
        assert baton.try_acquire()
        baton.release()
        shutil.rmtree("out/empty")
    assert os.listdir("out/empty") == []


def test_a_start_up_reads_back_what_it_believes_to_have_written():
    before = tree()
    with held(FilePhase.START_UP):
        Path("out/log").write_text("new")
        assert Path("out/log").read_text() == "new"
    assert tree() == before


@pytest.mark.parametrize("command", COMMANDS)
def test_a_command_of_the_scripts_changes_no_file_either(command):
    before = tree()
    with held(FilePhase.START_UP):
        run(command)
    assert tree() == before
    with held(FilePhase.AWAITING_CHECKPOINT), contextlib.suppress(subprocess.CalledProcessError):
        run(command)
    assert tree() != before


def test_a_command_that_moves_the_jobs_folder_aside_only_copies_it():
    before = tree()
    with held(FilePhase.START_UP):
        run("assert not os.system('mv out old && mkdir out && echo 1 > new.tmp && mv new.tmp new')")
    assert tree().items() >= before.items()
    assert (Path("old/log").read_text(), Path("new").read_text()) == ("old", "1\n")


def test_a_command_fails_and_reads_as_it_would_without_the_guard():
    code = "result = subprocess.run(['rm', 'missing'], capture_output=True, text=True)"
    with held(FilePhase.START_UP):
        exec(compile(code, "train.py", "exec"), names := {"subprocess": subprocess, "__name__": "__main__"})
    assert (names["result"].args, names["result"].returncode) == (["rm", "missing"], 1)
    assert "missing" in names["result"].stderr


def test_a_command_that_outlasts_the_guard_is_free_of_it():
    with held(FilePhase.START_UP):
        process = subprocess.Popen("read line; rm out/log", shell=True, stdin=subprocess.PIPE)
    process.communicate(b"\n")
    assert not Path("out/log").exists()


def test_a_repeated_save_spares_later_ones_from_its_commands():
    outputs = FileGuard()
    outputs.repeat_save([os.path.abspath("out/step-1")])
    try:
        run("assert not os.system('rm -r out/step-1 && rm -r out/step-0 && rm -r out/empty')")
    finally:
        outputs.end_repeated_save()
    assert sorted(os.listdir("out")) == ["latest", "log", "step-1"]


def test_a_command_may_tidy_what_it_has_unpacked(monkeypatch):
    os.makedirs("starts/1")
    Path("starts/1/start.json").touch()
    monkeypatch.setenv("GRIDAGENT_START_FOLDER", os.path.abspath("starts/2"))
    os.utime("out/step-1/model.pt", (0, 0))
    subprocess.check_call(["tar", "cf", "data.tar", "-C", "out", "step-1"])
    with held(FilePhase.START_UP):
        run("assert not os.system('sleep 0.05; tar xf data.tar && mv step-1 data && rm -r data out/*')")
    assert sorted(os.listdir()) == ["data.tar", "out", "starts"]
    assert Path("out/step-1/model.pt").exists()


@pytest.mark.parametrize("folder", ["out/empty", "out/stage-2"])
def test_a_folder_outlives_the_untrained_weights_in_it(folder):
    with held(FilePhase.AFTER_SKIPPED_RUN) as outputs:
        os.makedirs(folder, exist_ok=True)
        torch.save(1, f"{folder}/teacher.pt")
        outputs.enter(FilePhase.WARM_UP)
    assert os.listdir(folder) == []


@pytest.mark.parametrize("python", older_pythons())
@pytest.mark.parametrize("protected", HELD)
def test_nor_through_pathlib_on_an_older_python(python, protected):
    code = f"""
from pathlib import Path
from gridagent.inject.files.guard import FILE_GUARD
from gridagent.inject.files.rules import FilePhase
FILE_GUARD.enter(FilePhase.{protected.name})
log = Path("out/log")
log.write_text("new"); log.open("a").write("new"); log.unlink(); log.rename("out/a"); log.replace("out/b")
Path("out/empty").rmdir(); Path("out/empty").mkdir()
Path("out/latest").unlink(); Path("out/latest").symlink_to("step-2")
Path("out/new").write_bytes(b"new"); Path("out/new").replace("out/step-1/model.pt")
FILE_GUARD.release()
assert log.read_text() == "old"
Path("out/later").write_text("new"); Path("out/later").unlink()
"""
    before = tree()
    subprocess.run([python, "-B", "-c", code], env={"PYTHONPATH": str(SITE)}, check=True)
    assert tree() == before


def test_a_function_that_the_script_has_bound_follows_later_phases():
    with held(FilePhase.AWAITING_CHECKPOINT):
        remove = os.remove
    with held(FilePhase.START_UP):
        remove("out/log")
    assert Path("out/log").exists()
    remove("out/log")
    assert not Path("out/log").exists()


def test_a_librarys_own_wrapper_outlives_the_guard_and_is_guarded_once(monkeypatch):
    asked, wrapped = [], []
    monkeypatch.setattr(os, "remove", os.remove)
    with held(FilePhase.START_UP):
        inner = os.remove
        os.remove = wrapper = lambda path, **named: (wrapped.append(path), inner(path, **named))
    assert os.remove is wrapper
    guard = FileGuard()
    guard.watch(SimpleNamespace(will_change=asked.append))
    try:
        os.remove("out/step-1/model.pt")
        guard.enter(FilePhase.START_UP)
        os.remove("out/log")
    finally:
        guard.release()
    assert (asked, wrapped) == ([os.path.abspath("out/step-1/model.pt")], ["out/step-1/model.pt"])
    assert (os.remove, Path("out/log").exists()) == (wrapper, True)


@pytest.mark.parametrize("order", list(itertools.permutations(range(3))))
def test_three_phases_at_once_end_in_any_order_and_leave_nothing_replaced(order):
    def functions():
        return os.mkdir, os.remove, open, os.path.exists, subprocess.Popen.__init__, torch.save

    before, files = functions(), tree()
    guard, first_start = FileGuard(), FirstStart("out/empty")
    guard.ignore_errors_from(RepeatedSteps(0.0))
    first_start.record()
    guard.enter(FilePhase.START_UP)
    ends = [guard.release, first_start.stop, lambda: guard.ignore_errors_from(None)]
    for index in order:
        if guard.is_active:
            shutil.rmtree("out")
            os.mkdir("out")
        ends[index]()
    assert (functions(), tree()) == (before, files)


@pytest.mark.parametrize(
    ("phase", "made"),
    [
        (FilePhase.START_UP, ["by-library", "by-script", "scratch"]),
        (FilePhase.WARM_UP, ["by-library", "scratch"]),
        (FilePhase.SHADOW_STEPS, ["scratch"]),
    ],
)
def test_which_new_files_each_phase_lets_a_process_make(phase, made):
    with held(phase):
        run("torch.save(1, 'out/empty/by-script')", "/home/ann/train.py")
        run("torch.save(1, 'out/empty/by-library'); Path('out/empty/scratch').write_text('new')")
    assert sorted(os.listdir("out/empty")) == made
