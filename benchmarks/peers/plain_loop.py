"""A plain loop without a word of gridctl, for `benchmarks/budget.py`. Its arguments are `deep_model.py`'s."""

import itertools
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
import turns
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

FOLDER, NAME, LAYERS = Path(sys.argv[1]), sys.argv[2], int(sys.argv[4])


def main() -> None:
    torch.manual_seed(7)
    dist.init_process_group("gloo")
    layers = [nn.TransformerEncoderLayer(32, 2, 64, batch_first=True) for _ in range(LAYERS)]
    model = nn.Sequential(nn.Embedding(256, 32), *layers, nn.Linear(32, 256))
    replica = nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(replica.parameters(), lr=5e-5)
    data = torch.utils.data.TensorDataset(torch.randint(256, (4096, 16)))
    sampler = DistributedSampler(data)
    loader = DataLoader(data, 2, sampler=sampler)
    for epoch in itertools.count():
        sampler.set_epoch(epoch)
        for (tokens,) in loader:
            loss = nn.functional.cross_entropy(replica(tokens).transpose(1, 2), tokens)
            time.sleep(float((FOLDER / "wait").read_text()))  # as a host waits for its GPU
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            turns.step_ended(FOLDER, NAME, model, optimizer)


if __name__ == "__main__":
    main()
