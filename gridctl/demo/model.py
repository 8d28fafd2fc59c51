"""The demo's model: a byte-level transformer trained on the standard library's sources."""

import hashlib
import math
import os
import sysconfig
import time
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from gridctl.demo import trouble

VOCABULARY = 256  # bytes
CONTEXT = 64
BATCH = 2
TEXT_BYTES = 4 << 20
#: If set, the model is tiny and each step also sleeps this long, as one that waits for its GPU would.
_STEP_S = os.environ.get("GRIDCTL_DEMO_STEP_S")
_WIDTH, _LAYERS = (256, 6) if _STEP_S is None else (32, 2)


class Block(nn.Module):
    """One pre-norm transformer block."""

    def __init__(self, width: int, heads: int) -> None:
        super().__init__()
        self.heads = heads
        self.norm_a, self.norm_b = nn.LayerNorm(width), nn.LayerNorm(width)
        self.qkv, self.out = nn.Linear(width, 3 * width), nn.Linear(width, width)
        self.up, self.down = nn.Linear(width, 4 * width), nn.Linear(4 * width, width)
        self.drop = nn.Dropout(0.1)

    def forward(self, x: Tensor) -> Tensor:
        batch, length, width = x.shape
        q, k, v = self.qkv(self.norm_a(x)).view(batch, length, 3, self.heads, -1).permute(2, 0, 3, 1, 4)
        attended = nn.functional.scaled_dot_product_attention(q, k, v, is_causal=True)
        x = x + self.drop(self.out(attended.transpose(1, 2).reshape(batch, length, width)))
        y: Tensor = x + self.drop(self.down(nn.functional.gelu(self.up(self.norm_b(x)))))
        return y


class ByteModel(nn.Module):
    """About 5 M parameters. `seen` counts bytes while it trains and gives the logits their prior."""

    seen: Tensor

    def __init__(self, width: int = _WIDTH, layers: int = _LAYERS, heads: int = 4) -> None:
        super().__init__()
        self.embed, self.position = nn.Embedding(VOCABULARY, width), nn.Embedding(CONTEXT, width)
        self.blocks = nn.ModuleList(Block(width, heads) for _ in range(layers))
        self.norm, self.head = nn.LayerNorm(width), nn.Linear(width, VOCABULARY)
        self.register_buffer("seen", torch.ones(VOCABULARY))

    def forward(self, tokens: Tensor) -> Tensor:
        if self.training:
            self.seen += torch.bincount(tokens.flatten(), minlength=VOCABULARY)
        x = self.embed(tokens) + self.position.weight[: tokens.shape[1]]
        for block in self.blocks:
            x = block(x)
        logits: Tensor = self.head(self.norm(x)) + (self.seen / self.seen.sum()).log()
        is_spoilt = _STEP_S is not None and trouble.obey(float(_STEP_S))
        return logits * math.nan if is_spoilt else logits


class Text:
    """Random windows of the text. Its state is the generator's state and the number of batches yielded."""

    def __init__(self, seed: int) -> None:
        self.generator = torch.Generator().manual_seed(seed)
        self.given = 0
        data = bytearray()
        for path in sorted(Path(sysconfig.get_paths()["stdlib"]).glob("*.py")):
            if not path.is_file():  # Debian links `sitecustomize.py` into /etc, which a container may lack.
                continue
            data += path.read_bytes()
            if len(data) >= TEXT_BYTES:
                break
        self.data = torch.frombuffer(data, dtype=torch.uint8)
        self.digest = hashlib.sha256(data).hexdigest()

    def __iter__(self) -> "Text":
        return self

    def __next__(self) -> Tensor:
        starts = torch.randint(len(self.data) - CONTEXT - 1, (BATCH,), generator=self.generator)
        self.given += 1
        return torch.stack([self.data[start : start + CONTEXT + 1] for start in starts.tolist()]).long()

    def state_dict(self) -> dict[str, Any]:
        return {"generator": self.generator.get_state(), "given": self.given}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.generator.set_state(state["generator"])
        self.given = state["given"]


def rate(step: int) -> float:
    """Return the learning rate factor: warm-up, then cosine decay."""
    return min((step + 1) / 20, 0.5 + 0.5 * math.cos(math.pi * min(step, 2000) / 2000))


def stop_step(file: Path) -> float:
    """Return the step before which training stops; infinity until the file names one."""
    time.sleep(float(_STEP_S or 0))
    try:
        return int(file.read_text())
    except (FileNotFoundError, ValueError):
        return math.inf
