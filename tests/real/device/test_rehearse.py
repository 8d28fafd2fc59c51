"""`gridctl rehearse --local` on GPUs, with the built-in job."""

import json
import os
import subprocess

import pytest

from support.fleets.command_line import COMMAND, environment

pytestmark = [pytest.mark.device, pytest.mark.rotating, pytest.mark.timeout(2000)]


@pytest.mark.parametrize(("count", "ranks_per_node"), [(2, 1), (8, 2)])
def test_it_passes_with_nothing_but_torch(gpus, tmp_path, count, ranks_per_node):
    gpus.need(count)
    (tmp_path / "sitecustomize.py").write_text("import sys\nsys.modules['numpy'] = None\n")
    env = environment(tmp_path, **gpus.env, CUDA_VISIBLE_DEVICES=",".join(map(str, range(count))))
    env["PYTHONPATH"] = os.pathsep.join(filter(None, [str(tmp_path), env.get("PYTHONPATH")]))
    argv = [
        *COMMAND,
        "rehearse",
        "--local",
        "--steps=40",
        "--env=NCCL_ALGO=Ring",
        "-y",
        "-r",
        "test",
        "-o",
        "json",
    ]
    done = subprocess.run(argv, env=env, cwd=tmp_path, capture_output=True, text=True, check=False)
    print(done.stdout)
    assert done.returncode == 0, done.stderr
    found = json.loads(done.stdout)
    assert [trial["identity"] for trial in found["trials"][1:]] == ["yes"] * 5
    (combination,) = found["combinations"]
    assert all(combination[name] for name in ("gpu_model", "torch", "nccl"))
    assert (found["ranks_per_node"], found["facts"]["NCCL_ALGO"]) == (ranks_per_node, "Ring")
    assert not [text for text in found["settings"] if "NCCL_ALGO" in text]
    assert {one["state"] for one in found["assumptions"] if one["is_needed"]} == {"holds"}
    assert [(one["state"], one["is_pinned"]) for one in found["slots"]] == [("exact", True)] * count
    report = (tmp_path / f"{found['id']}.json").read_text()
    assert (json.loads(report)["state"], found["local"] in report) == ("passed", False)
