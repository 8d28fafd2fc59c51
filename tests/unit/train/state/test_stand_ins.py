"""A saved variable is lost if something else has its place, unless that belongs to the process."""

from types import SimpleNamespace

import torch

from gridagent.inject.fingerprints.fingerprint import Fingerprinter, Subject


def test_a_stand_in_is_no_loss_but_a_parameter_in_the_place_of_its_copy_is() -> None:
    model = torch.nn.Linear(2, 2)
    script = SimpleNamespace()
    stand_in = object()
    prints = Fingerprinter(lambda: Subject({"model": model}, {}, {"": script}, [stand_in]), {})
    script.profiler = None
    script.best = model.weight.detach().clone()
    saved = prints.take()

    script.profiler = stand_in
    script.best = model.weight
    assert [found.names for found in prints.check_script(saved)] == [["best"]]
