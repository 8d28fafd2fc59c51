"""`gridctl demo` as a user runs it: the proof in its JSON, and nothing left behind when it is interrupted."""

import contextlib
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from gridctl.cli.exits import Exit
from gridctl.demo import DemoError, fleet, recording
from support.fleets.swap_fleet import wait_for
from support.marks import first_in_ci, in_rotation

DEADLINE_S = 400.0


def demo(folder: Path, *words: str, setup: str = "", **variables: str) -> "subprocess.Popen[str]":
    """Start `gridctl demo`; its process runs the Python code `setup` first."""
    environ = {
        name: value for name, value in os.environ.items() if not name.startswith(("GRIDCTL_", "GRIDAGENT_"))
    }
    environ.update(variables, TMPDIR=str(folder), PYTHONUNBUFFERED="1")
    command = [sys.executable, "-c", f"{setup}\nfrom gridctl.cli import main; main()", "demo", *words]
    return subprocess.Popen(command, env=environ, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)


def left_over(folder: Path) -> list[str]:
    """Command lines of processes that a demo below `folder` started."""
    found = []
    for entry in Path("/proc").iterdir():
        if entry.name.isdecimal():
            try:
                environ = (entry / "environ").read_bytes()
                words = (entry / "cmdline").read_bytes()
            except OSError:
                continue
            if b"GRIDCTL_DEMO=" + os.fsencode(folder) in environ and words:
                found.append(words.replace(b"\0", b" ").decode(errors="replace"))
    return found


@pytest.fixture
def folder() -> Iterator[Path]:
    path = Path(tempfile.mkdtemp(prefix="g", dir="/tmp"))  # short: a Unix socket's path lies below it
    yield path
    shutil.rmtree(path, ignore_errors=True)


@pytest.mark.parametrize("is_tiny", [True, *in_rotation(False)], ids=["tiny", "as shipped"])
def test_the_demo_swap_is_bit_identical(folder: Path, is_tiny: bool) -> None:
    variables = {"GRIDCTL_DEMO_STEP_S": "0.2"} if is_tiny else {}
    child = demo(folder, "--yes", "--reason", "a test", "-o", "json", **variables)
    output, narration = child.communicate(timeout=DEADLINE_S)
    assert child.returncode == Exit.OK, narration
    report = json.loads(output)
    assert [rank["rank"] for rank in report["ranks"]] == [0, 1, 2]
    for rank in report["ranks"]:
        assert rank["identical"] is True
        assert rank["first_difference"] is None
        assert rank["losses_hex"] == rank["control_losses_hex"]
        assert all(isinstance(float.fromhex(loss), float) for loss in rank["losses_hex"])
    assert set(report["digests"]) == {"parameters", "optimizer", "buffers", "rng"}
    assert all(
        digest["identical"] and digest["swap"] == digest["control"] for digest in report["digests"].values()
    )
    assert report["steps"] == {"lost": 0, "repeated": 0}
    assert set(report["pause"]) >= {"worst_excess_ms", "cut_ms", "prepare_excess_ms", "parts_ms"}
    assert set(report["pause"]["parts_ms"]) == {"capture", "transport", "verify", "switch"}
    assert report["bytes"] > (100_000 if is_tiny else 50_000_000)
    assert [(m["source"]["node"], m["target"]["node"]) for m in report["plan"]["moves"]] == [("n2", "n4")]
    kinds = [moment["kind"] for moment in report["incident"]["timeline"]]
    order = [kinds.index(kind) for kind in ("finding", "decision", "plan", "gate", "run", "step")]
    assert order == sorted(order)
    assert left_over(folder) == []
    assert list(folder.iterdir()) == []


@pytest.mark.rotating
def test_a_corrupted_transfer_is_detected_and_training_continues(folder: Path) -> None:
    child = demo(folder, "--yes", "--reason", "a drill", "--sabotage", "moment", "-o", "json")
    output, narration = child.communicate(timeout=DEADLINE_S)
    assert child.returncode == Exit.OK, narration
    report = json.loads(output)
    assert report["outcome"] == "abort"
    assert any("optimizer" in line for line in report["found"])
    assert all(rank["identical"] for rank in report["ranks"])
    assert report["steps"] == {"lost": 0, "repeated": 0}


@pytest.mark.parametrize(
    ("words", "code", "says"),
    [
        (("--yes",), Exit.USAGE, "--yes needs --reason"),
        ((), Exit.REFUSED, "cannot prompt"),
        (("--yes", "--reason", "x", "--evacuate", "gpu:7"), Exit.USAGE, "the device must exist"),
    ],
)
def test_the_demo_does_not_start_without_confirmation_or_with_bad_options(
    folder: Path, words: tuple[str, ...], code: Exit, says: str
) -> None:
    child = demo(folder, *words)
    _, narration = child.communicate(timeout=DEADLINE_S)
    assert (child.returncode, says in narration) == (code, True), narration
    assert "certificates" not in narration
    assert list(folder.iterdir()) == []


def test_a_folder_too_deep_for_sockets_is_named(folder: Path) -> None:
    deep = folder / ("x" * 100)
    deep.mkdir()
    child = demo(deep, "--yes", "--reason", "a test")
    _, narration = child.communicate(timeout=DEADLINE_S)
    assert (child.returncode, "set TMPDIR to a shorter one" in narration) == (Exit.ERROR, True), narration
    assert list(deep.iterdir()) == []


@pytest.mark.parametrize("missing", first_in_ci(["torch"], ["numpy"], ["torch", "numpy"]), ids="+".join)
def test_a_missing_package_is_named_before_anything_starts(folder: Path, missing: list[str]) -> None:
    hide = f"import sys; sys.modules.update(dict.fromkeys({missing}))"
    child = demo(folder, "--yes", "--reason", "a test", setup=hide)
    _, narration = child.communicate(timeout=DEADLINE_S)
    assert child.returncode == Exit.ERROR
    (line,) = narration.splitlines()
    assert f"is missing {' and '.join(missing)};" in line
    assert "'.[demo]'" in line
    assert list(folder.iterdir()) == []


@pytest.mark.rotating
def test_the_traceback_of_a_child_is_printed_as_lines(folder: Path, tmp_path: Path) -> None:
    (tmp_path / "numpy.py").write_text('raise RuntimeError("a broken numpy \\x1b[2J")')
    for_children = f"import os; os.environ['PYTHONPATH'] = {str(tmp_path)!r}"
    child = demo(folder, "--yes", "--reason", "a test", setup=for_children)
    _, narration = child.communicate(timeout=DEADLINE_S)
    assert child.returncode == Exit.ERROR
    lines = narration.splitlines()
    assert "  Traceback (most recent call last):" in lines, narration
    assert "  RuntimeError: a broken numpy \\x1b[2J" in lines, narration  # control codes stay escaped
    assert left_over(folder) == []


@pytest.fixture
def agents(folder: Path) -> Iterator[fleet.DemoFleet]:
    with contextlib.closing(fleet.DemoFleet(folder, ranks_per_node=1)) as started:
        started.write_config(recording())
        started.start_agents(drill=False)
        yield started


@pytest.fixture
def taken_port() -> Iterator[int]:
    with socket.create_server((fleet.address("n1"), 0)) as listener:
        yield listener.getsockname()[1]


@pytest.mark.rotating
def test_a_job_whose_port_is_taken_starts_on_another(
    agents: fleet.DemoFleet, taken_port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    ports, free_port = [taken_port], fleet.free_port
    monkeypatch.setattr(fleet, "free_port", lambda: ports.pop() if ports else free_port())
    agents.start_job("demo", fsdp=False)
    agents.stop_job("demo", 2)
    assert ports == []
    for rank in range(3):
        assert [row[0] for row in fleet.read_log(agents.root / "demo", rank)] == [0, 1]


@pytest.mark.rotating
def test_the_demo_gives_up_when_every_port_is_taken(
    agents: fleet.DemoFleet, taken_port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fleet, "free_port", lambda: taken_port)
    monkeypatch.setattr(fleet, "PORT_ATTEMPTS", 2)
    agents.start_job("demo", fsdp=False)
    with pytest.raises(DemoError, match=f"ports {taken_port}, {taken_port} were all in use") as raised:
        agents.stop_job("demo", 2)
    assert "EADDRINUSE" in raised.value.__notes__[0]


@pytest.mark.rotating
def test_an_interrupted_demo_leaves_nothing(folder: Path) -> None:
    child = demo(folder, "--yes", "--reason", "a test")
    assert child.stderr is not None
    for line in child.stderr:
        if "training" in line:
            break
    assert left_over(folder) != []
    child.send_signal(signal.SIGINT)
    with contextlib.suppress(subprocess.TimeoutExpired):
        child.wait(0.1)
    child.send_signal(signal.SIGINT)  # an impatient person presses it twice
    child.communicate(timeout=DEADLINE_S)
    assert child.returncode == Exit.INTERRUPTED
    assert left_over(folder) == []
    assert list(folder.iterdir()) == []


@pytest.mark.rotating
@pytest.mark.parametrize("framework", ["trainer", "lightning", "accelerate", "deepspeed"])
def test_the_demo_is_bit_identical_with_a_framework(folder: Path, framework: str, monkeypatch) -> None:
    if framework == "deepspeed":
        monkeypatch.setenv("PYTHONPATH", f"{sys.prefix}/deepspeed", prepend=os.pathsep)
    child = demo(folder, "--framework", framework, "--yes", "--reason", "a test", "-o", "json")
    output, narration = child.communicate(timeout=DEADLINE_S)
    assert child.returncode == Exit.OK, narration
    report = json.loads(output)
    assert all(part["identical"] for part in (*report["ranks"], *report["digests"].values()))
    assert (report["outcome"], report["steps"]) == ("commit", {"lost": 0, "repeated": 0})
    assert report["plan"]["bit_identical"]


DOCS = Path(__file__).parents[3] / "docs"
SHORTEST = (DOCS / "start/try-it.md").read_text().split("```python\n")[1].partition("```")[0]
SEEDS = "import random, numpy\nrandom.seed(0)\nnumpy.random.seed(0)\n"
#: Would start from other weights if it found an earlier trial's checkpoint.
RESUMES = (
    SHORTEST.replace(
        "session = ",
        "if os.path.exists('last.pt'):\n    model.load_state_dict(torch.load('last.pt'))\nsession = ",
    )
    + "    if step == 5 and session.rank == 0:\n        torch.save(model.state_dict(), 'last.pt')\n"
)
PLAIN = SHORTEST.replace("session = ", "# ").replace("session.steps(1000)", "range(10**9)")
PLAIN = PLAIN.replace("with session.attempt()", "if True").replace("session.end_step(loss=loss)", "")


def own_script(folder: Path, script: str) -> "subprocess.Popen[str]":
    (folder / "train.py").write_text(script)
    setup = f"import os; os.chdir({str(folder)!r}); os.environ['CUDA_VISIBLE_DEVICES'] = ''"
    return demo(folder, "-o", "json", "--", "python", "train.py", "out", setup=setup)


def assert_only_the_script_is_left(folder: Path) -> None:
    assert (left_over(folder), os.listdir(folder)) == ([], ["train.py"])


@pytest.mark.rotating
def test_your_own_script_is_bit_identical(folder: Path) -> None:
    child = own_script(folder, f"import os\n{SEEDS}{RESUMES}")
    output, narration = child.communicate(timeout=DEADLINE_S)
    assert child.returncode == Exit.OK, output + narration
    trials = [(trial["name"], trial["identity"]) for trial in json.loads(output)["trials"][1:]]
    assert trials == [("swap", "yes"), ("kill", "yes")]
    assert_only_the_script_is_left(folder)


@pytest.mark.rotating
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("script", "identical", "text"),
    [
        pytest.param((DOCS / "examples/train_trainer.py").read_text(), True, "bit-identical", id="trainer"),
        pytest.param(
            (DOCS / "examples/train_lightning.py").read_text(), True, "bit-identical", id="lightning"
        ),
        pytest.param(PLAIN, None, "plain-loop.md", id="plain"),
        pytest.param(SHORTEST.replace("1000", "12"), None, "ended after 12", id="short"),
        pytest.param(SHORTEST.replace("torch.manual_seed", "str"), None, "not deterministic", id="unseeded"),
        pytest.param("import nosuchthing", None, "No module named 'nosuchthing'", id="crash"),
    ],
)
def test_other_scripts_get_their_answer(folder: Path, script: str, identical: bool | None, text: str) -> None:
    child = own_script(folder, script)
    output, narration = child.communicate()
    assert child.returncode == (Exit.OK if identical else Exit.NOT_VERIFIED), output + narration
    assert json.loads(output)["identical"] is identical
    assert text in output
    assert_only_the_script_is_left(folder)


@pytest.mark.rotating
def test_an_interrupted_script_leaves_nothing(folder: Path) -> None:
    child = own_script(
        folder, "import os, signal\nos.fork() or os.setsid()\nopen('ran', 'w')\nsignal.pause()\n"
    )
    wait_for("the script runs", lambda: any(folder.glob(f"gridctl-*/copy{folder}/ran")))
    child.send_signal(signal.SIGINT)
    child.communicate(timeout=DEADLINE_S)
    assert child.returncode == Exit.INTERRUPTED
    assert_only_the_script_is_left(folder)
