"""A tensor subclass like torchao's, and a model and an optimizer that keep their state in it."""

import dataclasses
import enum

import torch
from torch import nn


class Rounding(enum.Enum):
    NEAREST = 1


@dataclasses.dataclass(frozen=True)
class Format:
    largest: int
    rounding: Rounding = Rounding.NEAREST


class Opaque(torch.Tensor):
    """Has no memory of its own, and does not say where its values are."""

    @staticmethod
    def __new__(cls, codes, scale, form=None):
        return torch.Tensor._make_wrapper_subclass(cls, codes.shape, dtype=torch.float32, device=codes.device)

    def __init__(self, codes, scale, form=None):
        self.codes = codes
        self.scale = scale
        self.form = form or Format(127)

    def __repr__(self):
        return f"{type(self).__name__}({self.codes}, {self.scale})"

    @classmethod
    def of(cls, values, dtype=torch.int8):
        made = cls(torch.zeros(values.shape, dtype=dtype), torch.ones(1))
        made.store(values)
        return made

    def load(self):
        return self.codes.float() * self.scale

    def store(self, values):
        self.scale.copy_(values.abs().max().clamp_min(1e-12) / self.form.largest)
        self.codes.copy_((values / self.scale).round())

    @classmethod
    def __torch_dispatch__(cls, function, types, args=(), kwargs=None):
        if function in (torch.ops.aten.detach.default, torch.ops.aten.view.default):
            return cls(args[0].codes, args[0].scale, args[0].form)
        raise NotImplementedError(f"{cls.__name__} has no {function}")

    __torch_function__ = torch._C._disabled_torch_function_impl


class Quantised(Opaque):
    def __tensor_flatten__(self):
        return ["codes", "scale"], {"form": self.form, "dtype": self.dtype, "shape": self.shape}

    @staticmethod
    def __tensor_unflatten__(inner, context, size, stride):
        assert (context["dtype"], context["shape"]) == (torch.float32, size)
        return Quantised(inner["codes"], inner["scale"], context["form"])


class Model(nn.Module):
    """Has a frozen quantised weight, and a quantised buffer that changes in each forward pass."""

    def __init__(self):
        super().__init__()
        self.frozen = nn.Parameter(Quantised.of(torch.randn(8, 8)), requires_grad=False)
        self.layer = nn.Linear(8, 8)
        self.register_buffer("mean", Quantised.of(torch.zeros(8)))

    def forward(self, rows):
        self.mean.store(self.mean.load().lerp(rows.mean(0), 0.1))
        return self.layer((rows - self.mean.load()) @ self.frozen.load())


class Momentum(torch.optim.Optimizer):
    """SGD whose momentum is made in the first step, as a `kind` with codes of `dtype`."""

    def __init__(self, parameters, kind=Quantised, dtype=torch.int8):
        super().__init__(parameters, {"lr": 0.05})
        self._kind = kind
        self._dtype = dtype

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            for parameter in (one for one in group["params"] if one.grad is not None):
                state = self.state[parameter]
                if not state:
                    state["momentum"] = self._kind.of(torch.zeros_like(parameter), self._dtype)
                state["momentum"].store(0.9 * state["momentum"].load() + parameter.grad)
                parameter.sub_(state["momentum"].load(), alpha=group["lr"])
