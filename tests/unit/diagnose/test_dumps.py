"""The flight recorder's dumps name the ranks that have stopped, and no file harms the reader."""

import json
import pickle
import random

import pytest

from gridctl.cli.verdicts import verdicts
from gridctl.diagnose import diagnose
from gridctl.model.health.diagnosis import DumpInput, InputText
from gridctl.model.health.dumps import dump_of
from gridctl.ports import dumps as reading
from gridctl.ports.inputs import open_inputs
from support.samples.recorder_dumps import dumps_of, entry, write


def of_files(*paths):
    with open_inputs(paths) as inputs:
        return diagnose(inputs)


def of_dumps(dumps):
    (found,) = diagnose([DumpInput(f"trace_{rank}", "", dump_of(dump)) for rank, dump in enumerate(dumps)])
    return found.why.rule, [event["rank"] for event in found.events]


@pytest.mark.parametrize("seed", range(60))
def test_the_stopped_ranks_are_named_and_not_those_that_wait_for_them(seed):
    draw = random.Random(seed)
    world_size, call = draw.choice([8, 16, 64]), draw.randrange(5, 12)
    stopped = dict.fromkeys(draw.sample(range(world_size), draw.choice([1, 2])), call)
    dumps = dumps_of(world_size, stopped, only_open=seed % 2)
    assert of_dumps(dumps) == ("recorder.rank-behind", sorted(stopped))


def test_a_rank_that_launches_on_after_its_gpu_has_failed_is_named_too():
    dumps = list(dumps_of(8, {1: 10}))
    dumps[2]["pg_status"]["1"]["last_completed_collective"] -= 3
    assert of_dumps(dumps) == ("recorder.rank-behind", [1, 2])


def test_a_job_that_has_ended_has_no_suspect():
    assert of_dumps(dumps_of(8, {})) == ("recorder.no-suspect", [])


def test_in_a_pipeline_the_stage_that_neither_sends_nor_receives_is_named():
    config = {"0": {"desc": "default_pg", "ranks": "[0, 1, 2, 3]"}}
    calls = [["send 0->1"], ["send 1->2"], [], ["recv 3<-2"]]
    dumps = [
        {"pg_config": config, "entries": [entry(0, "0", 0, is_over=False, call=call) for call in own]}
        for own in calls
    ]
    assert of_dumps(dumps) == ("recorder.rank-behind", [2])


def test_a_call_that_differs_is_shown_with_the_scripts_line(tmp_path):
    dumps = list(dumps_of(8, {}))
    dumps[5]["entries"][-1]["profiling_name"] = "nccl:broadcast"
    (found,) = of_files(write(tmp_path / "job", dumps))
    assert (found.action, found.events) == ("fix_app", [{"rank": 5}])
    assert "rank 5 called broadcast" in found.why.evidence[0]
    assert found.why.evidence[1].endswith("came from train.py:41 in step")


@pytest.mark.parametrize("name", ["_dump_{}", "nccl_trace_rank_{}", "job7-rank{}-of-8.pkl", "fr.{}.pickle"])
def test_pickles_and_json_give_one_answer(tmp_path, name):
    dumps = list(dumps_of(8, {6: 7}))
    found = of_files(write(tmp_path / "job", dumps, name))
    assert verdicts(found, 100, colour=False).startswith("Check rank 6 first")
    for rank, dump in enumerate(dumps):
        (tmp_path / "job" / name.format(rank)).write_text(json.dumps(dump, indent=rank % 2 or None))
    assert of_files(tmp_path / "job") == found
    assert (
        diagnose([InputText(name.format(rank), json.dumps(one)) for rank, one in enumerate(dumps)]) == found
    )


def test_two_jobs_are_not_mixed(tmp_path):
    write(tmp_path / "a", dumps_of(8, {1: 6}))
    write(tmp_path / "b", dumps_of(8, {7: 9}))
    assert [one.events for one in of_files(tmp_path)] == [[{"rank": 1}], [{"rank": 7}]]


class _Opens:
    def __init__(self, path):
        self.path = path

    def __reduce__(self):
        return open, (self.path, "w")


@pytest.mark.parametrize("kind", ["class", "cut", "memo", "nested", "shared", "other"])
def test_a_harmful_or_damaged_pickle_is_reported_and_the_others_are_read(tmp_path, monkeypatch, kind):
    monkeypatch.setattr(reading, "LOAD_S_MAX", 1)
    folder = write(tmp_path / "job", dumps_of(8, {}))
    (folder / "_dump_3").write_bytes(
        {
            "class": pickle.dumps({"pg_config": _Opens(str(tmp_path / "made"))}, 2),
            "cut": (folder / "_dump_3").read_bytes()[:-40],
            "memo": b"\x80\x02}r\xff\xff\xff\x7f.",
            "nested": b"\x80\x02})" + b"\x85" * 2_000_000 + b"Ns.",
            "shared": b"\x80\x02})" + b"2\x86" * 80 + b"Ns.",
            "other": pickle.dumps({"weights": [1, 2]}),
        }[kind]
    )
    found = of_files(folder)
    assert not (tmp_path / "made").exists()
    assert {one.why.rule for one in found} == {"recorder.rank-missing", "reading.damaged"}
    assert "_dump_3: it is no whole dump" in found[-1].why.evidence[0]
