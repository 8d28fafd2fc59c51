"""The pure parts of `gridagent exec --max-restarts`."""

import argparse
import os
import signal
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gridagent.common.clock import SystemClock
from gridagent.errors import AgentError
from gridagent.inject.files.script_checkpoints import is_checkpoint
from gridagent.inject.monitor.collectives import is_waiting
from gridagent.inject.warm import leading_imports
from gridagent.runner import options, tree
from gridagent.runner.child import Child
from gridagent.runner.children import Children
from gridagent.runner.output import last_iteration
from gridagent.runner.placement import place
from gridagent.runner.restarts import failure
from gridagent.runner.restarts.activity import Monitor
from gridagent.runner.restarts.checkpoints import CheckpointWatch
from gridagent.runner.tree import Tree
from gridagent.wire.levels import LevelReport
from gridctl.demo.fleet import free_port
from support.fleets.agents import wait_for


def raised(error, prefix=""):
    lines = [
        "Traceback (most recent call last):",
        '  File "train.py", line 7, in <module>',
        "    step()",
        error,
    ]
    return "".join(f"{prefix}{line}\n" for line in lines)


@pytest.mark.parametrize("prefix", ["", "[rank3]: ", "[default0]:[rank0]: ", "[1,2]<stderr>:", "\x1b[31m"])
@pytest.mark.parametrize(
    ("error", "kind"),
    [
        ("ValueError: bad batch", "exception"),
        ("torch.OutOfMemoryError: CUDA out of memory. Tried to allocate 2.00 GiB", "out_of_memory"),
        ("RuntimeError: CUDA error: uncorrectable ECC error encountered", "device"),
        ("torch.distributed.DistBackendError: NCCL error in: ProcessGroupNCCL.cpp", "connection"),
    ],
)
def test_a_traceback_is_read_under_any_launchers_prefix(prefix, error, kind):
    ignored = "Exception ignored in: <function>\n" + raised("OSError: closed")
    found = failure.describe(1, f"step 5\n{raised(error, prefix)}{ignored}".replace("\n", "\r\n"), 0.0)
    assert (found.kind, found.text, found.where) == (kind, error, "train.py:7")


@pytest.mark.parametrize(
    ("error", "kind"),
    [
        ("CUDA error: device-side assert triggered", "exception"),
        ("CUDA error: uncorrectable ECC error encountered", "device"),
        ("CUDA error: Invalid access of peer GPU memory over nvlink or a hardware error", "connection"),
        ("[Rank 1] Watchdog caught collective operation timeout", "connection"),
    ],
)
def test_nccls_watchdog_also_reports_a_ranks_own_errors(error, kind):
    output = (
        "terminate called after throwing an instance of 'c10::DistBackendError'\n"
        f"  what():  [PG 1 Rank 1] Process group watchdog thread terminated with exception: {error}\n"
        "CUDA kernel errors might be asynchronously reported at some other API call\n"
    )
    assert failure.describe(-signal.SIGABRT, output, 0.0).kind == kind


def test_nccl_that_runs_out_of_memory_has_lost_no_connection():
    output = raised(
        "torch.distributed.DistBackendError: NCCL error in: NCCLUtils.cpp:94, unhandled cuda error"
    )
    output += (
        "ncclUnhandledCudaError: Call to CUDA function failed.\nLast error:\nCuda failure 2 'out of memory'"
    )
    assert failure.describe(1, output, 0.0).kind == "out_of_memory"


def test_a_group_that_a_recovery_has_aborted_is_not_waited_for():
    assert all(is_waiting({"old": (5, 4)}) for _ in range(30))
    assert not [is_waiting({"old": (5, 4), "new": (count, count)}) for count in range(30)][-1]
    assert not is_waiting({"old": (5, 4), "new": (29, 29)})
    assert all(is_waiting({"old": (5, 4), "new": (30, 29)}) for _ in range(30))


def test_a_kill_is_not_blamed_on_an_exception_that_the_script_has_handled():
    assert failure.describe(-9, raised("ValueError: x"), 0.0).text == "killed by SIGKILL"
    assert failure.describe(137, "", 0.0, oom_killed=True).kind == "out_of_memory"


@given(st.integers(-64, 255).filter(bool), st.text(max_size=2000))
def test_any_output_gives_one_short_printable_line(status, output):
    text = failure.describe(status, output + raised(f"E: {output}"), 0.0).text
    assert text.isprintable()
    assert 0 < len(text) < 400


@given(st.integers(1, 8), st.integers(1, 5), st.data())
def test_a_rank_that_moves_gets_the_numbers_of_its_new_place(per_node, nodes, data):
    before, rank = (data.draw(st.integers(0, per_node * nodes - 1)) for _ in range(2))
    numbers = {"RANK": before, "SLURM_PROCID": before, "GROUP_RANK": before // per_node}
    numbers |= {"WORLD_SIZE": per_node * nodes, "LOCAL_WORLD_SIZE": per_node, "LOCAL_RANK": before % per_node}
    environ = {name: str(value) for name, value in numbers.items()}
    after = environ | place.rank_variables(environ, rank, -1)
    assert (
        int(after["GROUP_RANK"]) * per_node + int(after["LOCAL_RANK"]) == int(after["SLURM_PROCID"]) == rank
    )


def parse(*words):
    options.add_options(parser := argparse.ArgumentParser())
    return options.apply_options(parser.parse_args(words), {})


def test_options_take_their_usual_spellings():
    found = parse("--max-restarts= 3", "--hang-timeout=5m", "--checkpoint-signal=sigusr1", "--keep-warm=No")
    assert found == options.Options(3, 300.0, signal.SIGUSR1, "", False)
    assert parse() is None


@pytest.mark.parametrize(
    "word", ["--hang-timeout=0", "--hang-timeout=x", "--checkpoint-signal=9", "--keep-warm="]
)
def test_a_bad_option_is_named(word):
    with pytest.raises(AgentError, match=word.partition("=")[0]):
        parse("--max-restarts=1", word)
    with pytest.raises(AgentError, match="--max-restarts"):
        parse("--hang-timeout=5m")


def test_checkpoints_are_told_from_logs(tmp_path):
    saved = ["iter_0000100/common.bin", "global_step7/mp_rank_00.pt", "checkpoint-500/x.json", "a/last.ckpt"]
    assert all(map(is_checkpoint, saved))
    assert not any(map(is_checkpoint, ["checkpoints/train.log", "ckpt/events.out.tfevents.1", "a/loss.txt"]))
    watch = CheckpointWatch("", ["python", "train.py", f"--out={tmp_path}"], SystemClock())
    (tmp_path / "train.log").touch()
    watch.scan(lambda: 1000)
    (tmp_path / "of-another-job.pt").write_bytes(bytes(9000))
    os.utime(tmp_path / "of-another-job.pt", (4e9, 4e9))
    watch.scan(lambda: 1100)
    assert not watch.written_unix_s
    (tmp_path / "own.pt").write_bytes(bytes(9000))
    os.utime(tmp_path / "own.pt", (5e9, 5e9))
    watch.scan(lambda: 10_100)
    assert watch.written_unix_s


def test_only_the_imports_before_the_first_statement_are_loaded_early():
    source = b'"""Doc."""\nimport os, a.b\nfrom c import d\nos.environ["X"] = "1"\nimport torch\n'
    assert [package for package, _ in leading_imports(source)] == ["os", "a", "c"]


def test_a_warm_python_runs_the_script_as_a_cold_one_does(tmp_path):
    script = tmp_path / "train.py"
    script.write_text(
        "import os, sys\nprint(__name__, __file__, sys.argv, sys.path[0], os.environ['MASTER_PORT'])"
    )
    command, outputs = [sys.executable, str(script), "--lr", "1"], []
    warm = Child.warm_up(command, {"MASTER_PORT": "1"}, ())
    assert not warm.become(command, {"MASTER_PORT": "2", "OMP_NUM_THREADS": "2"})
    assert warm.become(command, {"MASTER_PORT": "2"})
    for child in (warm, Child.start(command, {"MASTER_PORT": "2"})):
        assert child._process.wait() == 0
        outputs.append(child.close())
    assert outputs[0] == outputs[1] != ""


@pytest.mark.parametrize("read", ["RANK", "OTHER"])
def test_a_warm_python_takes_another_rank_and_starts_afresh_if_a_library_has_read_its_own(tmp_path, read):
    libraries = Path(sysconfig.get_path("purelib", "posix_user", {"userbase": str(tmp_path)}))
    libraries.mkdir(parents=True)
    (libraries / "library.py").write_text(
        "import os\n"
        f"seen = os.getenv({read!r})\n"
        "os.environ['IMPORTS'] = os.getenv('IMPORTS', '') + 'x'\n"
        "list(os.environ.items())\n"
    )
    (tmp_path / "train.py").write_text(
        "import os, sys, library\n"
        "print(os.environ['RANK'], library.seen, os.environ['IMPORTS'], 'gridagent_warm' in sys.modules)"
    )
    command = [sys.executable, str(tmp_path / "train.py")]
    environ = {"PYTHONUSERBASE": str(tmp_path), "PYTHONPATH": str(libraries), "RANK": "3"}
    warm = Child.warm_up(command, environ, ())
    assert warm.become(command, environ | {"RANK": "1"})
    assert warm._process.wait() == 0
    assert warm.close().strip() == ("1 1 x False" if read == "RANK" else "1 None x True")


def test_a_warm_python_frees_its_libraries_objects_at_its_exit(tmp_path):
    libraries = Path(sysconfig.get_path("purelib", "posix_user", {"userbase": str(tmp_path)}))
    libraries.mkdir(parents=True)
    (libraries / "library.py").write_text(
        "import os\n"
        "class Cycle:\n"
        "    def __del__(self, write=os.write): write(1, b'freed')\n"
        "kept = Cycle()\n"
        "kept.itself = kept\n"
    )
    (tmp_path / "train.py").write_text("import library\n")
    command = [sys.executable, str(tmp_path / "train.py")]
    environ = {"PYTHONUSERBASE": str(tmp_path), "PYTHONPATH": str(libraries)}
    warm = Child.warm_up(command, environ, ())
    assert warm.become(command, environ)
    assert warm._process.wait() == 0
    assert warm.close() == "freed"


def test_a_warm_python_with_slow_imports_is_heard_although_its_inbox_is_small(tmp_path, monkeypatch):
    libraries = Path(sysconfig.get_path("purelib", "posix_user", {"userbase": str(tmp_path)}))
    libraries.mkdir(parents=True)
    imported = tmp_path / "imported"
    (libraries / "library.py").write_text(
        "import os, socket\n"
        "runner = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)\n"
        "for _ in range(1000):  # each waits for room\n"
        "    runner.sendto(b'{}', chr(0) + os.environ['GRIDAGENT_RUNNER_SOCKET'])\n"
        f"open({str(imported)!r}, 'w')\n"
    )
    (tmp_path / "train.py").write_text("import library\n")
    monkeypatch.setenv("PYTHONUSERBASE", str(tmp_path))
    monkeypatch.setenv("PYTHONPATH", str(libraries))
    children = Children(None, running_pids())
    children.keep_warm([sys.executable, str(tmp_path / "train.py")], needs_room=False)
    try:
        wait_for("its imports end", lambda: children.read_warm_reports() or imported.exists())
    finally:
        children.end_warm()


def test_what_a_full_inbox_has_missed_comes_with_the_next_report(tmp_path):
    os.mkfifo(go := tmp_path / "go")
    missed = tmp_path / "missed"
    code = (
        "from gridagent.inject.report import tell_runner, tell_step\n"
        "for step in range(1000): tell_step(step, None)\n"
        f"tell_runner(loaded='live'); open({str(missed)!r}, 'w');"
        f" open({str(go)!r}).read(); tell_step(1000, 0.5)"
    )
    child = start_alone("-c", code)
    wait_for("its level is told", missed.exists)
    child.read_reports()
    assert child.level_reports[child.pid].loaded == ""
    go.write_text("")
    wait_for("it ends", lambda: child.poll() == 0)
    child.close()
    assert child.level_reports[child.pid] == LevelReport(loaded="live", step=1000, loss=0.5)


@pytest.mark.costly
def test_a_warm_rank_polls_for_the_store_of_a_late_rank_0(tmp_path):
    script = tmp_path / "train.py"
    script.write_text(
        "import sys, torch.distributed as dist\n"
        "sys.addaudithook(lambda event, _: event == 'socket.connect' and print('polls', flush=True))\n"
        "dist.init_process_group('gloo')\ndist.barrier()\n"
    )
    command = [sys.executable, str(script)]
    job = {**os.environ, "WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port())}
    warm = Child.warm_up(command, {**job, "RANK": "1"}, ())
    assert warm.become(command, {**job, "RANK": "1"})
    wait_for("two polls", lambda: warm.output.size_bytes > len("polls\n") * 2)
    late = Child.start(command, {**job, "RANK": "0"})
    for child in (warm, late):
        status, output = child._process.wait(), child.close()
        assert status == 0, output


def running_pids():
    """A runner takes all its children for the rank's, and this process has those of other tests."""
    return {int(name) for name in os.listdir("/proc") if name.isdecimal()}


def start_alone(*argv):
    return Child.start([sys.executable, *argv], os.environ, running_pids())


def test_a_line_of_stdout_inside_a_traceback_is_not_the_error(tmp_path):
    head, rest = 'Traceback (most recent call last):\n  File "t.py", line 1\n', "ValueError: bad batch\n"
    os.mkfifo(go := tmp_path / "go")
    code = f"import os; g = open({str(go)!r}, 'rb', 0)\nfor fd, text in eval(os.sys.argv[1]):\n"
    parts = [(2, head), (1, "loss 3\n"), (2, rest)]
    child = start_alone("-c", code + " g.read(1); os.write(fd, text.encode())", repr(parts))
    with go.open("wb", buffering=0) as pipe:
        for _, text in parts:
            wanted_bytes = child.output.size_bytes + len(text)
            pipe.write(b".")
            wait_for("it is read", lambda wanted=wanted_bytes: child.output.size_bytes == wanted)
    child._process.wait()
    assert child.close() == head + rest


def test_a_warm_process_that_was_seen_before_it_was_known_is_not_the_ranks():
    others = running_pids()
    with (
        subprocess.Popen(["cat"], stdin=subprocess.PIPE) as rank,
        subprocess.Popen(["cat"], stdin=subprocess.PIPE) as warm,
    ):
        tree = Tree(rank.pid, others)
        assert {process.pid for process in tree.processes()} == {rank.pid, warm.pid}
        others |= {rank.pid, warm.pid}
        assert [process.pid for process in tree.processes()] == [rank.pid]


def test_a_rank_that_waits_for_a_cpu_is_not_idle():
    pin = f"import os\nos.sched_setaffinity(0, [{min(os.sched_getaffinity(0))}])\n"
    rival = subprocess.Popen([sys.executable, "-c", f"{pin}while True: pass"])
    starved = start_alone("-c", f"{pin}os.closerange(3, 1024)\nos.nice(15)\nwhile True: pass")
    monitor = Monitor(CheckpointWatch("", [], SystemClock()), SystemClock(), tree)
    monitor.child = starved
    try:
        wait_for("busy samples", lambda: monitor.activity.busy_unix_s > monitor.activity.progress_unix_s + 2)
    finally:
        monitor.child = None
        rival.kill()
        os.kill(starved.pid, signal.SIGKILL)
        starved._process.wait()
        starved.close()
        rival.wait()


def test_a_checkpoint_just_before_a_death_is_noticed(tmp_path):
    monitor = Monitor(CheckpointWatch("", ["train.py", str(tmp_path)], SystemClock()), SystemClock(), tree)
    save = f"open({str(tmp_path / 'last.pt')!r}, 'wb').write(bytes(9000))"
    monitor.child = child = start_alone("-c", save)
    assert child._process.wait() == 0
    child.close()
    monitor.looks = True
    monitor.forget_child()
    wait_for("the checkpoint", lambda: monitor.activity.checkpoint_unix_s)
    monitor.looks = False


@given(st.integers(0, 10**9), st.floats(), st.binary(max_size=30), st.sampled_from(["\n", "\r\n"]))
def test_the_last_whole_iteration_line_gives_step_and_loss(step, loss, before, end):
    line = (
        f" iteration {step:8d}/  500000 | consumed samples: 64 | lm loss: {loss:.6E} | loss scale: 1.0 |{end}"
    )
    cut_off = " iteration       99/  500000 | lm loss: 1"
    wanted = float(f"{loss:.6E}")
    found = last_iteration(before + f"\n{line}saving{end}{cut_off}".encode())
    assert repr(found) == repr((step, wanted))
    assert last_iteration(b" validation loss at iteration 10 | lm loss value: 2.0 |\n") is None
