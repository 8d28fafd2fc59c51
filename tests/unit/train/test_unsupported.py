"""DeepSpeed and Megatron-Core are reported as unsupported once they are in use."""

import sys
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist

from gridagent.train import Session
from gridagent.train.unsupported import unsupported


@pytest.mark.parametrize(
    ("name", "module", "variable"),
    [
        ("DeepSpeed", "deepspeed.comm.comm", "cdb"),
        ("Megatron-Core", "megatron.core.parallel_state", "_DATA_PARALLEL_GROUP"),
    ],
)
def test_a_library_counts_once_it_has_started_and_not_when_it_is_imported(
    monkeypatch: pytest.MonkeyPatch, name: str, module: str, variable: str
) -> None:
    monkeypatch.setitem(sys.modules, module, SimpleNamespace(**{variable: None}))
    assert unsupported() == ""
    setattr(sys.modules[module], variable, object())
    assert unsupported().startswith(f"{name} is not supported")


def test_an_engine_inside_the_model_is_a_fatal_blocker(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("GRIDAGENT_SOCKET", raising=False)
    engine = type("DeepSpeedEngine", (torch.nn.Module,), {"__module__": "deepspeed.runtime.engine"})
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    session = Session(model=torch.nn.Sequential(type("Subclass", (engine,), {})()))
    try:
        blocker = session.report().blockers[0]
    finally:
        session.close()
        dist.destroy_process_group()
    assert blocker.fatal
    assert blocker.text.startswith("DeepSpeed is not supported")
