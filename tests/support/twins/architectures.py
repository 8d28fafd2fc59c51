"""The model of a Trainer job, drawn from transformers' own lists of architectures, and its adapter."""

import dataclasses
import functools
from typing import Any

from support.twins.options import Dice, lacks

#: Family -> its list in transformers, and the class that builds a model of it.
FAMILIES = {
    "causal": ("MODEL_FOR_CAUSAL_LM_MAPPING_NAMES", "AutoModelForCausalLM"),
    "experts": ("MODEL_FOR_CAUSAL_LM_MAPPING_NAMES", "AutoModelForCausalLM"),
    "masked": ("MODEL_FOR_MASKED_LM_MAPPING_NAMES", "AutoModelForMaskedLM"),
    "seq2seq": ("MODEL_FOR_SEQ_TO_SEQ_CAUSAL_LM_MAPPING_NAMES", "AutoModelForSeq2SeqLM"),
    "classification": (
        "MODEL_FOR_SEQUENCE_CLASSIFICATION_MAPPING_NAMES",
        "AutoModelForSequenceClassification",
    ),
    "vision": ("MODEL_FOR_IMAGE_CLASSIFICATION_MAPPING_NAMES", "AutoModelForImageClassification"),
    "vision-language": ("MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING_NAMES", "AutoModelForImageTextToText"),
}
ADAPTERS = ("lora", "dora", "lora_with_norms", "lora_with_modules_to_save")


@functools.cache
def _has_experts(name: str) -> bool:
    from transformers import CONFIG_MAPPING

    return any("experts" in field.name for field in dataclasses.fields(CONFIG_MAPPING[name]))


def names_in(family: str) -> list[str]:
    from transformers.models.auto import modeling_auto

    names = list(getattr(modeling_auto, FAMILIES[family][0]))
    return list(filter(_has_experts, names)) if family == "experts" else names


def draw(fixed: Dice, dice: Dice) -> dict[str, Any]:
    """Not every architecture trains in a tiny size, so each attempt has its own `dice`.

    The family and the adapter are `fixed`, or else those that seldom train would seldom be tested.
    """
    family = fixed.pick("family", FAMILIES)
    has_adapter = fixed.happens("has an adapter", 0.4) and not lacks("peft")
    return {
        "family": family,
        "auto_class": FAMILIES[family][1],
        "model": dice.pick("model", names_in(family)),
        "adapter": fixed.pick("adapter", ADAPTERS) if has_adapter else None,
    }
