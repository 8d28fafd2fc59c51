"""torch's first FullyShardedDataParallel, whose parameters are this rank's shards between steps."""

from typing import Any

from torch import nn

from gridagent.train.state.engine import Engine


def find(objects: dict[str, Any]) -> list[Engine]:
    """Return an engine for the modules among the objects that FSDP1 has wrapped."""
    modules = (part for one in objects.values() if isinstance(one, nn.Module) for part in one.modules())
    names = ((part, {kind.__name__ for kind in type(part).__mro__}) for part in modules)
    wrappers = [part for part, kinds in names if "FullyShardedDataParallel" in kinds]
    return [_Fsdp1(wrappers)] if wrappers else []


class _Fsdp1(Engine):
    def __init__(self, wrappers: list[Any]) -> None:
        super().__init__()
        self._wrappers = wrappers
        for wrapper in wrappers:
            self.own_attributes.append((wrapper, vars(wrapper).keys() - {"_modules", "training"}))
            for info in wrapper._handle.flat_param._param_infos if wrapper._handle else ():
                self.own_attributes.append((info.module, (info.param_name,)))  # a view of gathered memory

    def release(self) -> None:
        """End a forward pass that had no backward pass. Its order would decide what the next prefetches."""
        from torch.distributed.fsdp._runtime_utils import _reshard

        for wrapper in self._wrappers:
            wrapper.training_state = type(wrapper.training_state).IDLE
            wrapper._exec_order_data.handles_post_forward_order.clear()
            if handle := wrapper._handle:
                if hasattr(handle.flat_param, "_full_param_padded") and not handle.needs_unshard():
                    _reshard(wrapper, handle, True)
                handle._training_state, handle._post_forward_index = type(handle._training_state).IDLE, None
                handle._ran_pre_backward_hook = handle._needs_pre_backward_unshard = handle._prefetched = (
                    False
                )

    def restored(self) -> None:
        self.release()

    def drop_gradients(self) -> None:
        self.release()
        for wrapper in self._wrappers:
            if handle := wrapper._handle:
                handle.flat_param.grad = None
                vars(handle.flat_param).pop("_saved_grad_shard", None)
