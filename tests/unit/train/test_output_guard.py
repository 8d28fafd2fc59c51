"""What libraries may do in a process that does not hold its rank."""

import shutil

from torch.utils.file_baton import FileBaton

from gridagent.train.output_guard import Outputs, Protected


def test_a_build_of_an_extension_releases_its_lock_in_shadow_steps(tmp_path):
    outputs, baton = Outputs(), FileBaton(str(tmp_path / "lock"))
    outputs.is_strict = True
    outputs.hold(Protected.ALL)
    try:
        assert baton.try_acquire()
        baton.release()
        shutil.rmtree(tmp_path)
    finally:
        outputs.release()
    assert list(tmp_path.iterdir()) == []
