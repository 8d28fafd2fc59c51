"""A framework's job goes on from a checkpoint that a release has written, with the losses it would have had.

The release's gridagent comes from the repository's history, since a checkpoint fits only the pinned
framework.
"""

from contextlib import closing

import pytest

from compatibility.releases import RELEASES, unpack_code
from support.fleets.scripts import EXAMPLES, Script, ScriptFleet, script

pytestmark = [pytest.mark.rotating, pytest.mark.timeout(900)]


@pytest.fixture(params=RELEASES[1:])  # the first had no adapters
def release(request, tmp_path):
    return unpack_code(request.param, tmp_path)


@pytest.mark.parametrize("name", ["trainer", "lightning", "accelerate"])
def test_the_job_resumes_after_an_upgrade(release, name):
    which = Script(EXAMPLES / f"train_{name}.py", auto=name != "accelerate", world=2, release=release)
    with closing(ScriptFleet(modules=())) as fleet, script(fleet, which) as it:
        it.restore()
        it.assert_continued()
