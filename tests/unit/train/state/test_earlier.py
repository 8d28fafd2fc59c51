"""Changed attributes load from the entries in which release 0.1.0 stored them."""

import torch
from torch import nn

from gridagent.train.rank.inventory import RankState, StateEntry

STORED = {
    "model#attributes": "92a1649792a62e63616c6c730392a92e747261696e696e67c392b4302e626961732e726571756972"
    "65735f67726164"
    "c292aa302e747261696e696e67c392a3312e70cb3fd000000000000092aa312e747261696e696e67c392aa322e747261"
    "696e696e67c2",
    "optimizer#attributes": "92a1649192a62e636f756e7407",
}


def test_attributes_of_modules_and_optimizers_load():
    model = nn.Sequential(nn.Linear(2, 2), nn.Dropout(0.5), nn.BatchNorm1d(2))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    state = RankState({"model": model, "optimizer": optimizer})
    entries = {entry.name: entry for entry in state.inventory()}
    state.apply(
        entries | {name: StateEntry(name, "other", bytes.fromhex(data)) for name, data in STORED.items()}
    )
    assert (model.calls, model[0].bias.requires_grad, model[1].p, model[2].training) == (
        3,
        False,
        0.25,
        False,
    )
    assert optimizer.count == 7
