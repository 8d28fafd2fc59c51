"""Like things are compared: stacks, the GPUs of a table, a port's readings, and the ranks of a stage."""

import random

import duckdb
import pytest
from hypothesis import given
from hypothesis import strategies as st

from gridagent.wire.runner import Stack
from gridctl.cli.verdicts import verdicts
from gridctl.common.odd_ones import far_ones, odd_ones
from gridctl.detect.job.traces import judge_traces
from gridctl.diagnose import diagnose
from gridctl.model.health.diagnosis import InputText
from gridctl.ports.inputs import open_inputs
from gridctl.rules.tables import builtin
from gridctl.running import relay
from gridctl.running.seen import Look, SeenRank
from gridctl.running.verdict import judge_looks

REDUCES = ["all_reduce (torch/distributed/distributed_c10d.py:2506)", "main (train.py:61)"]
LOADS = ["Queue.get (queue.py:180)", "__next__ (torch/utils/data/dataloader.py:630)", "main (train.py:58)"]
READS = ["read (data/rows.py:7)", "_worker_loop (torch/utils/data/_utils/worker.py:309)"]
LAUNCHES = ["launch_agent (torch/distributed/launcher/api.py:260)", "<module> (torchrun:8)"]


def rules(*texts):
    return [one.why.rule for one in diagnose([InputText(f"in{at}", text) for at, text in enumerate(texts)])]


@given(st.dictionaries(st.integers(), st.integers(0, 3)))
def test_the_odd_ones_are_fewer_than_half_and_all_that_differ(values):
    for found in odd_ones(values), far_ones(values, 1.0):
        if found:
            assert 0 < 2 * len(found.odd) < len(values)
            assert found.odd == {
                name: value for name, value in values.items() if abs(value - found.usual) >= 1
            }


def printed(pid, frames, command="python train.py", more=""):
    lines = [f"Process {pid}: {command}", "Python v3.11.7 (/usr/bin/python3.11)", *filter(None, [more]), ""]
    lines += [f'Thread {pid} (idle): "MainThread"', *(f"    {frame}" for frame in frames)]
    return "\n".join([*lines, f'Thread {pid + 50} (idle): "Thread-1"', "    wait (threading.py:324)", ""])


@pytest.mark.parametrize("parent", ["Parent Process 12: python train.py", ""])
def test_stacks_name_the_worker_for_which_a_rank_waits_and_leave_the_launcher_out(parent):
    text = printed(9, LAUNCHES) + printed(20, READS, more=parent)
    text += "".join(printed(10 + at, LOADS if at == 2 else REDUCES) for at in range(4))
    (found,) = diagnose([InputText("-", text)])
    assert (found.events, found.why.evidence[0]) == (
        [{"pid": 12}],
        "a worker of process 12 is at rows.py:7 in read",
    )


def test_the_stacks_of_two_hosts_are_compared_with_each_other():
    text = "".join(
        f"{host}: {line}\n"
        for host in ("gpu-01", "gpu-02")
        for at in range(2)
        for line in printed(
            10 + at, LOADS if (host, at) == ("gpu-02", 1) else REDUCES, f"t.py --local_rank={at}"
        ).splitlines()
    )
    assert verdicts(diagnose([InputText("-", text)]), 100, colour=False).startswith(
        "gpu-02: check rank 1 first"
    )


def test_ranks_at_one_place_give_neither_a_suspect_nor_an_all_clear():
    assert rules("".join(printed(10 + at, REDUCES) for at in range(4))) == ["stacks.no-odd-one"]


def table(*rows):
    head = "index, utilization.gpu [%], memory.used [MiB], temperature.gpu, "
    head += "ecc.errors.uncorrected.volatile.total\n"
    return head + "".join(
        f"{at}, {util} %, {used} MiB, {temp}, 0\n" for at, (util, used, temp) in enumerate(rows)
    )


@pytest.mark.parametrize(
    ("last", "rule"),
    [
        ((0, 70_000, 55), "smi.odd_gpu"),
        ((100, 70_000, 82), "smi.odd_gpu"),
        ((0, 0, 30), "smi.healthy"),  # no job has it
        ((71, 60_000, 63), "smi.healthy"),
    ],
)
def test_a_gpu_that_differs_prevents_the_all_clear(last, rule):
    assert rules(table(*[(100, 70_000, 55)] * 7, last)) == [rule]


def diagnostic(passed, failed):
    results = [*([f"Pass - GPUs: {passed}"] if passed else []), f"Fail - GPUs: {failed}"]
    rows = [("Diagnostic", "Result"), *zip(["GPU Memory", ""], results, strict=False)]
    rows += [("Warning", f"GPU {at} cuCtxCreate: busy or unavailable") for at in failed.split(", ")]
    return "".join(f"| {left:25} | {right:46} |\n" for left, right in rows) + f"+{'-' * 76}+\n"


def test_a_gpu_that_alone_gives_no_context_is_not_put_down_to_the_set_up():
    assert rules(diagnostic("0, 1, 2", "3")) == ["dcgm.odd_gpu"]
    assert rules(diagnostic("", "0, 1, 2, 3")) == ["dcgm.setup"]
    assert rules(diagnostic("0, 1, 2", "3"), table(*[(0, 0, 30)] * 3, (0, 9000, 30))) == ["dcgm.setup"]


def test_a_port_that_has_come_back_is_watched():
    down, up = (
        f"link mlx5_2/1 state {state}\n"
        for state in ("DOWN physical_state POLLING", "ACTIVE physical_state LINK_UP")
    )
    assert [rules(f"$ rdma link\n{a}$ rdma link\n{b}") for a, b in ((down, up), (up, up))] == [
        ["nic.flap"],
        ["nic.well"],
    ]


def test_sockets_are_a_fault_only_between_hosts_beside_an_active_port():
    port = (
        "CA 'mlx5_0'\n\tPort 1:\n\t\tState: Active\n\t\tPhysical state: LinkUp\n\t\tLink layer: InfiniBand\n"
    )
    one, two = (f"{host}:7:7 [0] NCCL INFO Using network Socket\n" for host in ("gpu-a", "gpu-b"))
    assert "nccl.sockets" in rules(port, one + two)
    assert "nccl.sockets" not in rules(port, one) + rules(one + two)


@pytest.mark.parametrize("slow", [None, 0, 6])
def test_a_rank_that_is_slow_from_its_first_step_is_named_and_a_heavy_stage_is_not(tmp_path, slow):
    draw = random.Random(slow)
    rows = []
    for step in range(30):
        own_s = [
            draw.uniform(1.8, 2.2) * (1.5 if rank >= 8 else 1) * (2 if rank == slow else 1)
            for rank in range(12)
        ]
        for rank, work_s in enumerate(own_s):
            rows.append((step, rank, rank // 4, "forward-compute", 10.0 * step, work_s))
            rows.append(
                (step, rank, rank // 4, "forward-recv", 10.0 * step + work_s, max(own_s) + 0.1 - work_s)
            )
    columns = "step, rank, stage, optype, start_ts, duration"
    duckdb.sql(f"FROM (VALUES {str(rows)[1:-1]}) t({columns})").write_parquet(str(tmp_path / "trace"))
    with open_inputs([tmp_path / "trace"]) as inputs:
        (found,) = judge_traces(inputs, builtin().thresholds.straggler)
    assert (found.why.rule, found.events) == (
        ("trace.even", []) if slow is None else ("trace.slow", [{"rank": slow}])
    )


def node(host, *ranks, still_s=4.0, has_stacks=True):
    """`ranks`: the number of each, and whether it waits in a collective. None of them gets on."""
    seen = [
        SeenRank(
            job="j",
            rank=rank,
            world_size=4,
            stacks=[
                Stack(100 + rank, [f"/w/train.py:{61 if waits else 58} in main"] * has_stacks, "S", True)
            ],
            is_working=False,
            waiting_share=float(waits),
            still_s=still_s,
            uses_gpu=True,
        )
        for rank, waits in ranks
    ]
    return Look(host=host, ranks=seen, gpus=[], findings=[], unread=[])


def answer_of(look):
    return verdicts(list(judge_looks([look])), 60, colour=False)


@pytest.mark.parametrize("prefix", ["", "{host}: ", "{task}: "])
def test_the_outputs_of_all_nodes_give_one_answer(prefix):
    looks = [node("n1", (0, True), (1, True)), node("n2", (2, False), (3, False))]
    assert all(answer_of(look).startswith("Standing still") for look in looks)
    lines = [
        prefix.format(host=look.host, task=task) + line
        for task, look in enumerate(looks)
        for line in relay.with_look(answer_of(look), look).splitlines()
    ]
    random.Random(1).shuffle(lines)
    error = "pdsh@head: n3: ssh exited with exit code 255"
    found, rest = relay.take_looks([InputText("-", "\n".join([*lines, error]))])
    assert [one.text for one in rest] == [error]
    (verdict,) = judge_looks(found)
    assert verdict.why.evidence[0] == "Stuck: ranks 2, 3 on n2 are at train.py:58 in main"


def test_a_look_that_was_cut_off_is_reported():
    look = node("n1", (0, True))
    found, rest = relay.take_looks([InputText("-", relay.with_look("", look)[:-20])])
    assert (found, [one.why.rule for one in diagnose(rest)]) == ([], ["reading.damaged"])


@pytest.mark.parametrize("has_stacks", [True, False])
def test_ranks_at_one_line_are_stuck_only_after_a_minute(has_stacks):
    ranks = [(rank, has_stacks) for rank in range(4)]
    answers = [
        answer_of(node("n1", *ranks, still_s=still_s, has_stacks=has_stacks)) for still_s in (4.0, 300.0)
    ]
    assert [answer.partition(":")[0] for answer in answers] == ["Standing still", "Stuck"]
