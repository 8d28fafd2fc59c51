"""The same failure in the words of other libraries, and after web pages and viewers have changed it."""

import html
import textwrap

import pytest

from gridctl.diagnose import diagnose
from gridctl.model.health.diagnosis import InputText

NOTHING = "request to query NVSwitch device information failed with error: [NV_WARN_NOTHING_TO_DO]\n"
REFUSED = "b1:7:7 [0] misc/socket.cc:9 NCCL WARN Connect to {}<4000> failed : Connection refused\n"
GAVE_UP = "b1:7:7 [0] misc/socket.cc:9 NCCL WARN socketStartConnect: exceeded retries (20000)\n"
USING = "{}:7:7 [0] NCCL INFO Bootstrap : Using {}<0>\n"
MISSING = "FileNotFoundError: [Errno 2] No such file or directory: '{}'"
DDP = "RuntimeError: DDP expects same model across all ranks, but Rank 1 has 9 params, while rank 0 has "


def of(text):
    return diagnose([InputText("job.log", text)])


def rules(text):
    return [one.why.rule for one in of(text)]


@pytest.mark.parametrize(
    ("line", "rule"),
    [
        ("RuntimeError: storage has wrong size: expected 7 got 96", "checkpoint.load-failed"),
        ("RuntimeError: storage has wrong byte size: expected 7 got 96", "checkpoint.load-failed"),
        ("_pickle.UnpicklingError: invalid load key, '<'.", "checkpoint.load-failed"),
        ("SyntaxError: unexpected EOF while parsing", "job.exception"),
        (MISSING.format("/c/step9/__3_0.distcp"), "checkpoint.part-missing"),
        (MISSING.format("/h/.triton/cache/AB/k.cubin"), "job.kernel-cache"),
        (MISSING.format("/data/part-3.bin"), "job.exception"),
        ("ImportError: /e/ops.so: undefined symbol: ncclFoo", "job.environment"),
        ("ImportError: libfoo.so: cannot open shared object file: No such file", "job.environment"),
        ("ImportError: libfoo.so: cannot open shared object file: Stale file handle", "job.files"),
        ("python: error while loading shared libraries: libfoo.so: Stale file handle", "job.files"),
        ("/e/io.py:3: UserWarning: no extension: /e/ops.so: undefined symbol: foo", "reading.quiet-log"),
        ("rc.cpp:12: non-zero status: 12 ibv_create_qp failed", "job.fabric-setup"),
        ("ibv_reg_mr(weights) failed: Bad address", "job.fabric-setup"),
        ("[5.000001] infiniband mlx5_2: cb:1:(pid 0): async reg mr failed. status -12", "nic.no_resources"),
        ("RuntimeError: cuMemCreate gave: operation not permitted", "job.imex-channel"),
        (DDP + "inconsistent 8 params.", "job.sizes-differ"),
        (DDP + "inconsistent 0 params.", "job.exception"),
    ],
)
def test_an_error_in_other_words(line, rule):
    assert rules(f"{line}\n") == [rule]


@pytest.mark.parametrize(
    ("text", "rule"),
    [
        (REFUSED.format("172.18.0.1"), "nccl.peer-interface"),
        (USING.format("b1", "br-9:172.18.0.1") + REFUSED.format("172.18.0.1"), "nccl.peer-closed"),
        (USING.format("a1", "lo:127.0.0.1") + REFUSED.format("127.0.0.1"), "nccl.peer-interface"),
        (USING.format("b1", "lo:127.0.0.1") + REFUSED.format("127.0.0.1"), "nccl.peer-closed"),
        (USING.format("b1", "docker0:172.17.0.1") + GAVE_UP, "nccl.peer-interface"),
        (USING.format("b1", "eth0:10.0.0.2") + GAVE_UP, "job.no-route"),
    ],
)
def test_an_interface_is_blamed_only_if_it_ends_in_its_host(text, rule):
    assert rules(text) == [rule]


@pytest.mark.parametrize("escape", ["^[", "#033", "\\033", "\u241b", ""])
def test_colours_without_their_escape_character(escape):
    line = REFUSED.format("172.18.0.1")
    assert rules(f"{escape}[36m(Actor pid=4){escape}[0m {line}") == rules(line)


def test_entities_of_a_web_page():
    assert rules(html.escape(REFUSED.format("172.18.0.1"))) == ["nccl.peer-interface"]


def test_a_watchdog_line_that_is_wrapped_or_lacks_its_header():
    line = "[PG ID 0 PG GUID 0 Rank {}] failure detected by watchdog at work sequence id: 5 PG status: "
    line += "last enqueued work: {}, last completed work: 4"
    lines = [line.format(rank, 5 if rank == 2 else 9) for rank in range(4)]
    wrapped = [textwrap.fill(f"[E101 01:02:03.4 ProcessGroupNCCL.cpp:7] {one}", 100) for one in lines]
    assert rules("\n".join(lines)) == rules("\n".join(wrapped)) == ["torch.rank-behind"]


def test_lspci_shows_that_there_are_switches_to_manage():
    assert "fabric.no_switches" in rules(
        "07:00.0 Bridge: NVIDIA Corporation Device 22a3 (rev a1)\n" + NOTHING
    )
    assert rules(NOTHING) == ["fabric.not_applicable"]


@pytest.mark.parametrize(
    ("prefix", "rank"),
    [
        ("[2026-01-02 03:04:05 TP3] ", 3),
        ("(Worker_TP3 pid=9) ", 3),
        ("(VllmWorker TP3 pid=9) ", 3),
        ("[2026-01-02 03:04:05 DP1 TP3] ", None),
        ("(Worker_PP1_TP3 pid=9) ", None),
    ],
)
def test_a_tensor_parallel_rank_counts_only_without_other_groups(prefix, rank):
    (found,) = of(f"{prefix}KeyError: 'x'\n")
    assert found.first_failure.rank == rank


def test_deepspeed_prints_its_last_command_whichever_rank_died():
    command = ["python", "t.py", "--local_rank=7", *["--option"] * 250]
    (found,) = of(f"[ERROR] [launch.py:1:sigkill_handler] {command} exits with return code = -9\n")
    assert (found.why.rule, found.first_failure.rank) == ("job.killed", None)
