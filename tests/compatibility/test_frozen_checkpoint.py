"""A checkpoint with frozen chunks and a final one, each under its own data key, still export.

The fixture has the shared folder and the keys of a `Site`, whose model was saved before and after a change.
"""

import tarfile
from pathlib import Path

from safetensors.torch import load_file

from support.fleets.checkpoint_node import exported


def test_both_find_the_frozen_weights_that_the_first_has_stored(tmp_path):
    with tarfile.open(Path(__file__).parent / "frozen_checkpoint" / "site.tgz") as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)
        archive.extractall(tmp_path)
    for name, trained in (("lm@1", [1, 1]), ("lm", [2, 2])):
        exported(tmp_path, name, tmp_path / name)
        found = {key: one.tolist() for key, one in load_file(tmp_path / name / "model.safetensors").items()}
        assert found == {"frozen": [0, 1, 2, 3], "trained": trained}
