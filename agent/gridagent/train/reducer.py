"""What a step that is left between a forward and a backward pass leaves behind in DDP.

Its reducer then waits for gradients, and would reduce those of the next backward pass, also under `no_sync`:
one collective more than the other ranks make. torch's own way out, `_reset_state`, changes the buckets.
"""

from typing import Any

import torch


def can_disarm(replica: Any) -> bool:
    """Not where it counts hooks, wants sparse gradients, or is still learning their order."""
    settled = replica._has_rebuilt_buckets or replica.find_unused_parameters
    return settled and not replica.static_graph and not any(replica._build_params_for_reducer()[1])


def disarm(replica: Any) -> None:
    """Gives it zeros for all gradients. The groups must be dropped: nothing is sent."""
    with torch.set_grad_enabled(True):
        outputs = [its.view_as(its) for its in replica._build_params_for_reducer()[0]]
    replica.reducer.prepare_for_backward(outputs)
    torch.autograd.backward(outputs, [its.new_zeros(()).expand_as(its) for its in outputs])
