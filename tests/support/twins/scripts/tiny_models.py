"""Any architecture of transformers in a tiny size, with its adapter and its data."""

import contextlib
import re

import common
import torch
import transformers
from common import SETTINGS

WORDS = 128
LENGTH = 8
IMAGE_WORD = WORDS - 1
PIXELS = 32
_NUMBERS_MAX = 1_000_000
#: A pattern for a configuration's numbers -> their limit. The first that matches counts.
_LIMITS = {
    r"vocab": WORDS,
    r"^(image|video)_token_(id|index)$": IMAGE_WORD,
    r"^pad_(token_id|index)$": 0,
    r"token_(id|index)$": 1,
    r"image_size": PIXELS,
    r"^patch_size": PIXELS // 2,
    r"per_tok|top_?k$": 2,
    r"shared_experts|^n_groups?$|topk_group|first_k_dense": 1,
    r"experts$": 4,
    r"(layers?|depths?|blocks)$": 2,
    r"heads?$": 2,
    r"(rope|nope)_head_dim|rotary_dim": 8,
    r"head_(dim|size)|d_kv|d_head|kv_channels|_rank$|state_size|d_state|chunk_size": 16,
    r"position|n_ctx|seq_len": 64,
    r"(hidden|intermediate|embed|ffn|proj|pooler).*(size|dim)|^d_|_dims?$|^dim|n_embd|n_inner|dff": 32,
}
_MASKED_WORD = 1


def _limited(name, value):
    limit = next((limit for pattern, limit in _LIMITS.items() if re.search(pattern, name)), None)
    if limit is None:
        return value
    if isinstance(value, list | tuple):
        return [_limited(name, one) for one in value]
    if type(value) is not int:
        return value
    return limit if limit == IMAGE_WORD else min(value, limit)


def _shrunk(config):
    layers = getattr(config, "num_hidden_layers", None)
    values = {}
    for name, value in config.to_dict().items():
        part = vars(config).get(name)
        if isinstance(part, transformers.PreTrainedConfig):
            values[name] = _shrunk(part)
        elif isinstance(value, list) and len(value) == layers and layers > 4:  # one for each layer
            values[name] = _limited(name, [value[0], value[-1]])
        else:
            values[name] = _limited(name, value)
    if "pad_token_id" in values:
        values["pad_token_id"] = 0
    if "decoder_start_token_id" in values or values.get("is_encoder_decoder"):
        values["decoder_start_token_id"] = 1
    if values.get("num_key_value_heads", 0) is None:
        values["num_key_value_heads"] = 2
    return values


def _with_adapter(model):
    import peft

    kind = SETTINGS["adapter"]
    linear = [name for name, module in model.named_modules() if type(module) is torch.nn.Linear]
    config = peft.LoraConfig(
        r=2,
        lora_dropout=0.1,
        use_dora=kind == "dora",
        target_modules=linear[:-1],
        modules_to_save=linear[-1:] if kind == "lora_with_modules_to_save" else None,
    )
    model = peft.get_peft_model(model, config)
    if kind == "lora_with_norms":
        for name, parameter in model.named_parameters():
            if re.search("norm|ln_|embed", name, re.IGNORECASE):
                parameter.requires_grad_(True)
    return model


def make():
    default = transformers.AutoConfig.for_model(SETTINGS["model"])
    config = type(default).from_dict(_shrunk(default))
    build = getattr(transformers, SETTINGS["auto_class"]).from_config
    with torch.device("meta"):
        outline = build(config)
    count = sum(one.numel() for one in (*outline.parameters(), *outline.buffers()))
    assert count <= _NUMBERS_MAX, f"its tensors still hold {count} numbers"
    model = build(config)
    if SETTINGS["family"] == "vision-language":
        _image_words[:] = _words_of_an_image(model)
    return _with_adapter(model) if SETTINGS["adapter"] else model


#: What stands for the image in a text. Without them, a vision-language model trains on text alone.
_image_words = []


def _words_of_an_image(model):
    for count in (4, 1, 5):
        words = [IMAGE_WORD] * count
        with contextlib.suppress(Exception), torch.no_grad():
            model(input_ids=torch.tensor([[*words, 2]]), pixel_values=torch.zeros(1, 3, PIXELS, PIXELS))
            return words
    return []


def rows(count, seed):
    generator = torch.Generator().manual_seed(seed)
    if SETTINGS["family"] == "vision":
        return [{"pixel_values": one} for one in torch.randn(count, 3, PIXELS, PIXELS, generator=generator)]
    lengths = torch.randint(3, LENGTH + 1, (count,), generator=generator).tolist()
    return [{"input_ids": torch.randint(2, IMAGE_WORD, (n,), generator=generator).tolist()} for n in lengths]


def collate(samples):
    family = SETTINGS["family"]
    if family == "vision":
        images = torch.stack([one["pixel_values"] for one in samples])
        return {"pixel_values": images + common.noise(), "labels": (images[:, 0, 0, 0] > 0).long()}
    texts = [[*_image_words, *one["input_ids"], 1, *[0] * LENGTH] for one in samples]
    ids = torch.tensor([text[: len(_image_words) + LENGTH + 1] for text in texts])
    if common.noise() > 0:
        ids[:, len(_image_words)] = 2
    batch = {"input_ids": ids, "attention_mask": (ids != 0).long()}
    batch["labels"] = ids.masked_fill((ids == 0) | (ids == IMAGE_WORD), -100)
    if family == "classification":
        batch["labels"] = ids[:, 0] % 2
    if family == "masked":
        batch["input_ids"] = ids.masked_fill(torch.rand(ids.shape) < 0.15, _MASKED_WORD)
    if _image_words:
        batch["pixel_values"] = torch.linspace(-1, 1, PIXELS).repeat(len(ids), 3, PIXELS, 1)
    return batch
