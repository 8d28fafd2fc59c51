"""A job's sealed log and saves in a bucket, and a signed snapshot, as they were first written."""

import shutil
from pathlib import Path

import obstore.store
import pytest

from gridagent.inject.framework_saves.saves import RunSaves
from gridagent.node.checkpoint import snapshot_file, snapshot_signature
from gridagent.node.checkpoint.rpc import CheckpointError
from gridagent.wire import Snapshot
from gridctl.common.folder_log import FolderLog
from gridctl.launch.bucket_saves import BucketSaves

HERE = Path(__file__).parent
URL, SECRET = "s3://a/b", "the secret of this fixture"


@pytest.fixture
def _in_bucket(tmp_path, monkeypatch) -> None:
    store = obstore.store.LocalStore(shutil.copytree(HERE / "sealed_bucket/bucket", tmp_path / "bucket"))
    monkeypatch.setattr(obstore.store, "from_url", lambda *_, **__: store)


@pytest.mark.usefixtures("_in_bucket")
def test_a_log_with_a_plain_and_a_sealed_entry_opens(tmp_path) -> None:
    log = FolderLog(URL, SECRET)
    log.download(tmp_path, *log.newest())
    found = {file.name: file.read_text() for file in tmp_path.glob("jobs/train/controller/trust/*")}
    assert found == {"old.key": "plain", "new.key": "sealed"}
    assert log.newest()[1].host.secret == "of the host"


@pytest.mark.usefixtures("_in_bucket")
def test_a_frameworks_save_opens_in_another_folder(tmp_path) -> None:
    assert BucketSaves(URL, "job", SECRET, tmp_path / "moved").has_save
    ours, _ = RunSaves(str(tmp_path / "moved"), "/out").newest(is_first_run=True)
    assert (ours.step, Path(ours.path, "weights").read_text()) == (5, "weights")
    assert Path(ours.path).is_relative_to(tmp_path)


def test_a_signature_holds_for_its_own_snapshot_only() -> None:
    trust = HERE / "signed_snapshot"
    with (trust / "1-0-5.snapshot").open("rb") as file:
        header = snapshot_file.read_header(file)
        signer = snapshot_signature.signer_of(file, Snapshot("0123abcd", 1, 0, 5).name, header, trust)
        assert signer.name == "n1"
        with pytest.raises(CheckpointError, match="of another snapshot"):
            snapshot_signature.signer_of(file, Snapshot("0123abcd", 1, 0, 6).name, header, trust)
