"""An export loads as its hints say: with transformers, or as an adapter of PEFT."""

import copy
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch
import transformers
from safetensors.torch import load_file
from torch import nn

from support.fleets.checkpoint_node import Site, site_at

PUBLIC = Path(sys.prefix) / "public"
SMALL = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
TEXT = {**SMALL, "vocab_size": 32, "num_key_value_heads": 2}
VISION = {**SMALL, "image_size": 8, "patch_size": 4}
MODELS = {
    "LlamaForCausalLM": {**TEXT, "tie_word_embeddings": True},
    "MixtralForCausalLM": {**TEXT, "num_local_experts": 2},
    "ViTForImageClassification": {**VISION, "num_labels": 3},
    "LlavaForConditionalGeneration": {
        "text_config": {**TEXT, "model_type": "llama"},
        "vision_config": {**VISION, "model_type": "clip_vision_model"},
    },
    "BertForMaskedLM": {**SMALL, "vocab_size": 32},
    "T5ForConditionalGeneration": {"vocab_size": 32, "d_model": 8, "d_ff": 8, "num_layers": 1},
}
TARGETS = {"target_modules": ["q_proj", "v_proj"]}
ADAPTERS = {
    "lora": ("LoraConfig", {"task_type": "CAUSAL_LM"}),
    "modules to save": ("LoraConfig", {"modules_to_save": ["lm_head", "norm"]}),
    "dora": ("LoraConfig", {"use_dora": True}),
    "embedding": ("LoraConfig", {"target_modules": ["embed_tokens", "q_proj"]}),
    "tokens": ("LoraConfig", {"trainable_token_indices": [1, 2]}),
    "ia3": ("IA3Config", {}),
    "loha": ("LoHaConfig", TARGETS),
    "lokr": ("LoKrConfig", TARGETS),
    "oft": ("OFTConfig", {**TARGETS, "oft_block_size": 4}),
    "vera": ("VeraConfig", {"r": 4}),
    "fourier": ("FourierFTConfig", {**TARGETS, "n_frequency": 8}),
    "hra": ("HRAConfig", TARGETS),
    "prompt": ("PromptTuningConfig", {"task_type": "CAUSAL_LM", "num_virtual_tokens": 2}),
    "prefix": ("PrefixTuningConfig", {"task_type": "CAUSAL_LM", "num_virtual_tokens": 2}),
}
pytestmark = pytest.mark.costly


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    with site_at(tmp_path / "site") as site:
        yield site


@pytest.fixture
def peft(monkeypatch):
    if not PUBLIC.exists():
        pytest.skip("make .venv/public")
    monkeypatch.setattr(sys, "path", [*sys.path, str(PUBLIC)])
    import peft

    return peft


def built(name: str = "LlamaForCausalLM", **changes) -> nn.Module:
    kind = getattr(transformers, name)
    return kind(kind.config_class(**copy.deepcopy(MODELS[name]) | changes))


def export_of(site: Site, module: nn.Module, folder: Path):
    site.process(model=module).save()
    return site.export(folder)


def assert_loads(model: nn.Module, folder: Path) -> None:
    loaded, info = type(model).from_pretrained(folder, output_loading_info=True)
    assert not any(info.values()), info
    torch.testing.assert_close(loaded.state_dict(), model.state_dict(), rtol=0, atol=0)


@pytest.mark.parametrize("name", MODELS)
def test_from_pretrained_misses_no_key(site, tmp_path, name) -> None:
    done = export_of(site, model := built(name), tmp_path / "out")
    assert done.hints == [f'load it with {name}.from_pretrained("{tmp_path / "out"}")']
    assert_loads(model, tmp_path / "out")


@pytest.mark.parametrize("trained", [["net"], ["net", "other"]])
def test_models_within_a_module_load_and_so_does_the_module(site, tmp_path, trained) -> None:
    module = nn.ModuleDict({"net": built(), "other": built(), "head": nn.Linear(2, 2)})
    module["other"].requires_grad_("other" in trained)
    export_of(site, module, tmp_path / "out")
    for name in trained:
        assert_loads(module[name], tmp_path / "out" / (name if len(trained) > 1 else ""))
    torch.testing.assert_close(load_file(tmp_path / "out/model.safetensors"), dict(module.state_dict()))


def test_a_model_with_other_layers_than_its_configuration_gets_none(site, tmp_path) -> None:
    model = built("ViTForImageClassification")
    model.classifier = nn.Sequential(nn.Linear(16, 3))
    done = export_of(site, model, tmp_path / "out")
    assert "from_pretrained" not in " ".join(done.hints)
    assert "has changed its layers" in " ".join(done.notes)
    assert not (tmp_path / "out/config.json").exists()


def train(model: nn.Module) -> None:
    for parameter in model.parameters():
        if parameter.requires_grad:
            parameter.data.add_(torch.rand_like(parameter) / 4)


def assert_same_logits(one: nn.Module, other: nn.Module) -> None:
    words = torch.arange(8)[None]
    torch.testing.assert_close(one.eval()(input_ids=words).logits, other.eval()(input_ids=words).logits)


@pytest.mark.matrix
@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.parametrize("trains_norms", [False, True])
@pytest.mark.parametrize("which", ADAPTERS)
def test_an_adapter_loads_with_all_that_was_trained(site, tmp_path, peft, which, trains_norms) -> None:
    built(tie_word_embeddings=False).save_pretrained(base := tmp_path / "base")
    kind, options = ADAPTERS[which]
    load = transformers.AutoModelForCausalLM.from_pretrained
    model = peft.get_peft_model(load(base), getattr(peft, kind)(**options))
    for name, parameter in model.named_parameters():
        if trains_norms and ("layernorm" in name or "q_proj.base_layer" in name):
            parameter.requires_grad_(True)
    train(model)
    export_of(site, nn.ModuleDict({"net": model}) if which == "dora" else model, out := tmp_path / "out")
    assert (out / "base").exists() == (trains_norms and which in ("prompt", "prefix"))
    base = out / "base" if (out / "base").exists() else base
    assert_same_logits(peft.PeftModel.from_pretrained(load(base), out), model)
    if not trains_norms:
        own = peft.get_peft_model_state_dict(model, save_embedding_layers=False)
        assert load_file(out / "adapter_model.safetensors").keys() >= own.keys()


@pytest.mark.matrix
@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.parametrize("how", ["new", "resized", "add_adapter"])
def test_a_base_that_cannot_be_loaded_from_elsewhere_comes_along(site, tmp_path, peft, how) -> None:
    model = built()
    if how == "resized":
        model.save_pretrained(tmp_path / "base")
        model = type(model).from_pretrained(tmp_path / "base")
        model.resize_token_embeddings(40)
    config = peft.LoraConfig(modules_to_save=["norm"])
    if how == "add_adapter":
        if not transformers.utils.is_peft_available():
            pytest.skip("transformers was imported without PEFT")
        model.add_adapter(config)
    else:
        model = peft.get_peft_model(model, config)
    train(model)
    export_of(site, model, tmp_path / "out")
    base = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "out/base")
    assert_same_logits(peft.PeftModel.from_pretrained(base, tmp_path / "out"), model)
