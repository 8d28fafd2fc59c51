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
    folder = unpack_code(request.param, tmp_path)
    messages = folder / "agent/gridagent/wire/protection.py"
    source = messages.read_text()
    if "    level: str" not in source:
        # Today's agents refuse a rank that names no level. The subject here is only what that rank saves.
        with_level = 'class Protection(Message, omit_defaults=False):\n    level: str = "live"\n'
        messages.write_text(source.replace("class Protection(Message):\n", with_level))
    return folder


@pytest.mark.parametrize("name", ["trainer", "lightning", "accelerate"])
def test_the_job_resumes_after_an_upgrade(release, name):
    which = Script(EXAMPLES / f"train_{name}.py", auto=name != "accelerate", world=2, release=release)
    with closing(ScriptFleet(modules=())) as fleet, script(fleet, which) as it:
        it.restore()
        it.assert_continued()
