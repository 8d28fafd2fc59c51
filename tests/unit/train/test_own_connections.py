"""Libraries of GPU jobs that need care. They do not run without a GPU, so small modules stand in for them."""

import os
import sys
import types

import pytest
from torch import nn

from gridagent.train.collectives.own_connections import library_in_use
from gridagent.train.state.modules import load_extra_state

ALLOWED = "NVTE_ALLOW_UNSAFE_PICKLE_EXTRA_STATE"


def test_deep_ep_counts_once_it_has_a_buffer(monkeypatch):
    module = types.ModuleType("deep_ep")
    module.Buffer = type("Buffer", (), {})
    monkeypatch.setitem(sys.modules, "deep_ep", module)
    assert library_in_use([]) == ""
    _buffer = module.Buffer()
    assert library_in_use([]) == "DeepEP"


@pytest.mark.parametrize("name", ["trl.generation.vllm_client", "vllm_client"])
def test_vllm_counts_once_it_has_a_client(monkeypatch, name):
    module = types.ModuleType(name)
    module.VLLMClient = type("VLLMClient", (), {})
    monkeypatch.setitem(sys.modules, name, module)
    assert library_in_use([]) == ""
    _client = module.VLLMClient()
    assert library_in_use([]) == "vLLM"


@pytest.mark.parametrize(("chosen", "seen"), [(None, "1"), ("0", "0")])
def test_fp8_state_is_allowed_only_during_our_own_call(monkeypatch, chosen, seen):
    class Layer(nn.Module):
        def set_extra_state(self, state):
            self.seen = state, os.environ.get(ALLOWED)

    monkeypatch.delenv(ALLOWED, raising=False)
    if chosen:
        monkeypatch.setenv(ALLOWED, chosen)
    load_extra_state(layer := Layer(), b"scales")
    assert (layer.seen, os.environ.get(ALLOWED)) == ((b"scales", seen), chosen)
