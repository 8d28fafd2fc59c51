"""More kinds for zoo.py, with its arguments: what DDP's reducer keeps from one pass to the next."""

import contextlib

import data
import record
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel as DDP
from zoo import Training, adamw, kind, main, net

from gridagent.train import CONTEXT


class Seldom(nn.Module):
    """One layer is used when the caller says so, one never."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(7)
        self.first = nn.Linear(data.FEATURES, 32)
        self.seldom, self.never, self.last = (nn.Linear(32, 32) for _ in range(3))

    def forward(self, batch: Tensor, with_it: bool) -> Tensor:
        hidden = self.first(batch)
        out: Tensor = self.last(self.seldom(hidden) if with_it else hidden)
        return out


def step() -> int:
    assert CONTEXT.session is not None
    return CONTEXT.session.step


@kind
def deep(how: str = "") -> Training:
    """Notes each backward pass that gets to its end. `swallowing`: the script goes on, whatever is raised."""
    model = DDP(net(), bucket_cap_mb=0.001, gradient_as_bucket_view=bool(how))

    def note(_gradient: Tensor) -> None:
        with (record.FOLDER / f"ends-{dist.get_rank()}.txt").open("a+") as file:
            file.write("x")

    def forward(batch: Tensor) -> Tensor:
        batch = batch.clone().requires_grad_()
        batch.register_hook(note)
        loss: Tensor = model(batch).square().mean()
        with contextlib.suppress(*[BaseException] * bool(how)):
            loss.backward()
        return loss.detach().requires_grad_()

    return Training(model, adamw(model), forward)


@kind
def counted(norm: str = "") -> Training:
    """Notes each forward pass that begins."""
    model = DDP(net(norm=bool(norm)))

    def note(*_: object) -> None:
        with (record.FOLDER / f"forwards-{dist.get_rank()}.txt").open("a+") as file:
            file.write("x")

    model.module.register_forward_pre_hook(note)
    return Training(model, adamw(model))


@kind
def twice() -> Training:
    """DDP waits for gradients as its last forward pass begins, and no hook has seen the passes before."""
    model = DDP(net(norm=True))

    def forward(batch: Tensor) -> Tensor:
        with model.no_sync():
            model.forward(batch * 2).square().mean().backward()
        loss: Tensor = model.forward(batch).square().mean() + model(batch.flip(0)).square().mean()
        return loss

    return Training(model, adamw(model), forward)


@kind
def seldom() -> Training:
    """A layer is used in few steps and stepped in all since: its gradient stays, as zeros in a bucket."""
    model = DDP(Seldom(), find_unused_parameters=True, gradient_as_bucket_view=True)
    optimizer = adamw(model)

    def apply() -> None:
        optimizer.step()
        optimizer.zero_grad(set_to_none=False)

    def forward(batch: Tensor) -> Tensor:
        loss: Tensor = model(batch, step() % 50 == 6).square().mean()
        return loss

    return Training(model, optimizer, forward, apply, keep_gradients=True)


@kind
def adversarial() -> Training:
    """Two replicas; one is frozen in every other step, and begins the others under `no_sync`."""
    maker, critic = DDP(nn.Linear(data.FEATURES, data.FEATURES)), DDP(net())
    optimizer = torch.optim.AdamW([*maker.parameters(), *critic.parameters()], lr=1e-2)

    def forward(batch: Tensor) -> Tensor:
        critic.requires_grad_(step() % 2 == 0)
        with critic.no_sync():
            loss: Tensor = critic(maker(batch) if step() % 2 else batch.flip(0)).tanh().mean()
        if step() % 2 == 0:
            loss.backward()
            loss = critic(batch).square().mean()
        return loss

    return Training(maker, optimizer, forward, more={"critic": critic})


@kind
def compiled() -> Training:
    """torch.compile around DDP, as torch recommends it."""
    model = DDP(net(norm=True))
    quick = torch.compile(model, backend="aot_eager")
    return Training(model, adamw(model), lambda batch: quick(batch).square().mean())


if __name__ == "__main__":
    main()
