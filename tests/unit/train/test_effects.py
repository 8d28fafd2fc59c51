"""What the real libraries send from a process whose effects are held, and after their release."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from support.fake_hub import fake_hub
from support.fleets.agents import DEADLINE_S

COMPANIONS = Path(sys.prefix) / "companions"
HEAD = """\
import os, pathlib, subprocess
from gridagent.inject.files.guard import FILE_GUARD
from gridagent.inject.files.rules import FilePhase
FILE_GUARD.enter(FilePhase.AFTER_SKIPPED_RUN)
"""
needs_trackers = pytest.mark.skipif(not COMPANIONS.exists(), reason="needs `make .venv/companions`")
pytestmark = pytest.mark.costly


@pytest.fixture
def run(tmp_path):
    def run_script(code, **environ):
        (tmp_path / "train.py").write_text(HEAD + code)
        local = {
            "PYTHONPATH": str(COMPANIONS),
            "HOME": str(tmp_path),
            "GRIDAGENT_JOB_ID": "1",
            "WANDB_MODE": "offline",
            "WANDB_ERROR_REPORTING": "false",
            "MLFLOW_TRACKING_URI": f"file:{tmp_path}/mlruns",
            "MLFLOW_ALLOW_FILE_STORE": "true",
            "MLFLOW_DISABLE_TELEMETRY": "true",
        }
        done = subprocess.run(
            [sys.executable, "train.py"],
            cwd=tmp_path,
            env=os.environ | local | environ,
            capture_output=True,
            text=True,
            timeout=DEADLINE_S,
            check=False,
        )
        assert done.returncode == 0, done.stderr
        assert "training continues" not in done.stderr

    return run_script


def test_nothing_reaches_the_hub_or_a_chat_until_release(run):
    code = """
import requests, transformers
from huggingface_hub import HfApi, upload_file, upload_folder
config = transformers.GPT2Config(n_layer=1, n_embd=4, n_head=1, vocab_size=8, n_positions=4)
model, chat = transformers.GPT2Model(config), os.environ["HF_ENDPOINT"] + "/chat"
os.mkdir("folder")
pathlib.Path("folder/in-folder").write_text("1")
def publish(word):
    model.push_to_hub("ann/model")
    print(upload_file(path_or_fileobj=b"1", path_in_repo="file", repo_id="ann/model").commit_url)
    later = {"path_in_repo": "later", "repo_id": "ann/model", "run_as_future": True}
    HfApi().upload_file(path_or_fileobj=b"1", **later).result()
    upload_folder(folder_path="folder", repo_id="ann/model")
    requests.post(chat, data=word)
    requests.post(chat, data=word).raise_for_status()
    assert requests.post(chat, data="question").json()
publish("untrained")
FILE_GUARD.release()
publish("trained")
"""
    with fake_hub() as hub:
        run(code, **hub.environ)
    names = ["README.md", "config.json", "file", "in-folder", "later", "model.safetensors"]
    assert sorted(name for name, _ in hub.files) == names
    assert hub.messages == [b"question", b"trained", b"trained", b"question"]


def test_a_command_that_uploads_is_left_out_and_one_that_downloads_is_not(run, tmp_path):
    (programs := tmp_path / "bin").mkdir()
    for name in ("aws", "git", "hf"):
        (programs / name).write_text(f'#!/bin/sh\necho {name} "$@" >> ran\n')
        (programs / name).chmod(0o755)
    code = """
for line in ("aws s3 cp s3://a/b c", "aws s3 sync c s3://a --quiet", "git pull", "git push", "hf upload"):
    subprocess.run(line.split(), check=True)
    assert not os.system(line)
"""
    run(code, PATH=f"{programs}:{os.environ['PATH']}")
    assert (tmp_path / "ran").read_text().splitlines() == ["aws s3 cp s3://a/b c"] * 2 + ["git pull"] * 2


def test_nothing_reaches_a_bucket_until_release(run):
    run(
        """
import io, boto3, moto.server
server = moto.server.ThreadedMotoServer("127.0.0.1", 0)
server.start()
try:
    keys = {"aws_access_key_id": "a", "aws_secret_access_key": "b", "region_name": "us-east-1"}
    s3 = boto3.client("s3", endpoint_url=f"http://127.0.0.1:{server.get_host_and_port()[1]}", **keys)
    s3.create_bucket(Bucket="models")
    for word in ("untrained", "trained"):
        s3.upload_file("train.py", "models", f"{word}-1")
        s3.upload_fileobj(io.BytesIO(b"1"), "models", f"{word}-2")
        s3.put_object(Bucket="models", Key=f"{word}-3", Body=b"1")
        FILE_GUARD.release()
    found = [one["Key"] for one in s3.list_objects(Bucket="models")["Contents"]]
    assert found == ["trained-1", "trained-2", "trained-3"], found
finally:
    server.stop()
""",
        NO_PROXY="127.0.0.1",
        AWS_EC2_METADATA_DISABLED="true",
    )


@needs_trackers
def test_wandb_keeps_an_id_of_the_users_and_opens_only_runs_that_are_still_open(run, tmp_path):
    code = """
import wandb
with wandb.init(id="skipped") as skipped:
    skipped.log_artifact("train.py", type="model").wait()
assert wandb.run is None
main = wandb.init(id="own", config={"rate": 1})
beside = wandb.init(reinit="create_new")
assert wandb.init() is wandb.run is main and isinstance(main, wandb.Run)
wandb.log_model("train.py")
wandb.config.size = 2
main.summary["best"] = 0
assert not os.path.exists("wandb")
FILE_GUARD.release()
assert (main.id, wandb.run.id, dict(main.config)) == ("own", "own", {"rate": 1, "size": 2})
assert not (main.disabled or beside.disabled or "best" in main.summary.keys()) and beside.id != "own"
beside.finish()
with main:
    main.summary["best"] = 1
    assert wandb.summary["best"] == 1
assert wandb.run is None
"""
    run(code)
    files = list(tmp_path.glob("wandb/offline-run-*/*.wandb"))
    assert len(files) == 2
    assert not any(b"-train.py" in file.read_bytes() for file in files), "an artifact's name"


@needs_trackers
def test_mlflow_gets_no_artifact_or_model_and_its_runs_are_found_again(run):
    code = """
import mlflow
def train(word):
    with mlflow.start_run(nested=True) as child:
        mlflow.log_artifact("train.py", word)
        mlflow.log_text("1", f"{word}.txt")
        mlflow.log_metrics({word: 1}, synchronous=False).wait()
    return child.info.run_id
with mlflow.start_run() as parent:
    if os.environ["FIRST"]:
        FILE_GUARD.release()
    else:
        info = mlflow.models.Model.log(artifact_path=None, flavor=None, name="model")
        mlflow.register_model(info.model_uri, "model")
    child = train("trained" if os.environ["FIRST"] else "untrained")
    FILE_GUARD.release()
client = mlflow.MlflowClient()
assert [one.info.status for one in client.search_runs(["0"])] == ["FINISHED"] * 2
assert sorted(one.path for one in client.list_artifacts(child)) == ["trained", "trained.txt"]
assert client.get_run(child).data.metrics == {"trained": 1}
assert not client.search_logged_models(["0"])
"""
    run(code, FIRST="1")
    run(code, FIRST="")
