"""Snapshots and checkpoints name some classes by their modules, so those must not move."""

import pickle

import pytest

import gridagent.train
from gridagent.inject.effects.placeholders import NOTHING
from gridagent.train.state.packing import pack, unpack
from gridagent.train.variables import values
from gridagent.train.variables.kinds import name_of


def test_the_classes_that_a_script_may_import_keep_their_stored_names():
    public = (getattr(gridagent.train, name) for name in gridagent.train.__all__)
    assert {name_of(one).removeprefix("gridagent.train.") for one in public if isinstance(one, type)} == {
        "collectives.failures:StepAborted",
        "collectives.group:GroupError",
        "errors:SessionError",
        "frameworks.accelerate:AccelerateSession",
        "session:Session",
        "state.tensors:StateError",
    }


@pytest.mark.parametrize("package", ["gridagent_levels", "gridagent.launcher.site.gridagent_levels"])
def test_the_result_of_a_skipped_call_loads_under_its_earlier_names(package):
    assert values.decode(("subclass", f"{package}.left_out:_Nothing", ""), {}) is NOTHING
    earlier = type("_Nothing", (str,), {"__module__": f"{package}.left_out"})
    # Another class of that name makes the name unknown, as in a process that has never packed one.
    pack(type("_Nothing", (str,), {"__module__": earlier.__module__})(), [])
    assert unpack(pack({"url": earlier()}, []), [])["url"] is NOTHING


def test_and_the_scripts_own_checkpoints_do_not_name_it():
    assert b"gridagent" not in pickle.dumps(NOTHING)
