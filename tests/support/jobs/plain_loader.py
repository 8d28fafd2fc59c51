"""Load exports without gridctl, as the manual shows. argv: PARALLELISM TRUTH DCP SAFETENSORS."""

import sys

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_state_dict, set_state_dict
from torch.distributed.fsdp import fully_shard


def build(parallelism: str, seed: int) -> tuple[nn.Module, torch.optim.Optimizer]:
    """bf16, tied weights, a wrapped layer, a buffer that is not saved, uneven shards, two groups."""
    torch.manual_seed(seed)
    model = nn.Sequential(
        nn.Linear(5, 7), nn.BatchNorm1d(7), nn.Linear(7, 7), nn.Linear(7, 7), nn.Linear(7, 1)
    )
    model[3].weight = model[2].weight
    model.register_buffer("cache", torch.ones(3), persistent=False)
    model.bfloat16()
    if parallelism:
        model[0] = checkpoint_wrapper(model[0])
        model = fully_shard(model) if parallelism == "fsdp" else nn.parallel.DistributedDataParallel(model)
    groups = [
        {"params": [p for p in model.parameters() if p.dim() == n], "lr": seed * n / 1e3} for n in (1, 2)
    ]
    return model, torch.optim.AdamW(groups)


def main(parallelism: str, truth: str, folder: str, weights: str) -> None:
    from safetensors.torch import load_file

    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    model, optimizer = build(parallelism, seed=1)
    state = dict(zip(("model", "optimizer"), get_state_dict(model, optimizer), strict=True))
    dcp.load(state, checkpoint_id=folder)
    set_state_dict(model, optimizer, model_state_dict=state["model"], optim_state_dict=state["optimizer"])
    found = get_state_dict(model, optimizer, options=StateDictOptions(full_state_dict=True))
    expected = torch.load(truth)
    assert found[1].pop("param_groups") == expected[1].pop("param_groups")
    torch.testing.assert_close(found, expected, rtol=0, atol=0)
    torch.testing.assert_close(load_file(weights), expected[0], rtol=0, atol=0)
    build("", seed=1)[0].load_state_dict(load_file(weights), strict=True)
    dist.destroy_process_group()
    assert not {"gridctl", "gridagent"} & sys.modules.keys()


if __name__ == "__main__":
    main(*sys.argv[1:])
