"""The precision of a model's weights during training, and the form in which a script finds them afterwards."""

from typing import Any

import torch
from torch import Tensor, nn

from muster._adapter.refusals import reject
from muster._tensors import traversal
from muster._tensors.dtensor import whole

_HALF_DTYPES = (torch.bfloat16, torch.float16)


def round_to_bfloat16(model: nn.Module) -> None:
    """Round the weights as DeepSpeed does. Trainable ones then become float32, and serve as its master weights."""
    for parameter in _plain_parameters(model):
        # Under autocast, a norm's weights must be as wide as its input.
        frozen_dtype = torch.bfloat16 if parameter.dim() > 1 else parameter.dtype
        parameter.data = parameter.data.bfloat16().to(torch.float32 if parameter.requires_grad else frozen_dtype)
    # An evaluation before training has already sharded the model, which fixes its dtypes.
    with torch.no_grad():
        for parameter in traversal.parameters(model):
            if type(parameter).__name__ == "DTensor" and parameter.dtype == torch.float32:
                parameter.copy_(parameter.bfloat16())


def require_float32(model: nn.Module) -> None:
    """Refuse 16-bit weights without ``bf16``. ZeRO would keep master weights for them, or widen them while loading."""
    for name, parameter in traversal.named_parameters(model):
        if parameter.requires_grad and parameter.dtype in _HALF_DTYPES:
            remedy = "turn on bf16, or load the model in float32"
            reject(f"DeepSpeed's ZeRO for a 16-bit parameter ({name}) without bf16", remedy=remedy)


def drop_master_weights(model: nn.Module) -> None:
    """Leave an unsharded model in bfloat16, in which DeepSpeed saves it."""
    for parameter in _plain_parameters(model):
        parameter.grad = None
        parameter.data = parameter.data.bfloat16()


def gather(model: nn.Module, keeps: bool, is_bfloat16: bool) -> dict[str, Tensor]:
    """Return a sharded model's state in host memory, on the member that ``keeps`` it. All members must call this."""
    parameters = dict(nn.Module.named_parameters(model, remove_duplicate=False))
    skipped = _base_weights(model)
    copies: dict[int, Tensor] = {}
    state = {}
    for name, value in traversal.state_dict(model, keep_vars=True).items():
        if id(value) in skipped:
            continue
        if not isinstance(value, Tensor):
            state[name] = value
            continue
        # Tied weights stay one tensor, so that they are saved once.
        if id(value) not in copies:
            gathered = whole(value.detach())
            if is_bfloat16 and name in parameters and gathered.is_floating_point():
                gathered = gathered.bfloat16()
            copies[id(value)] = gathered.cpu() if keeps else torch.empty(0)
        state[name] = copies[id(value)]
    return state if keeps else {}


def _base_weights(model: Any) -> set[int]:
    """Return the ids of the parameters that PEFT never saves. It does save resized embeddings."""
    if not hasattr(model, "peft_config"):
        return set()
    frozen = {id(parameter) for parameter in traversal.parameters(model) if not parameter.requires_grad}
    adapters = {
        id(parameter)
        for name, parameter in traversal.named_parameters(model)
        if not set(name.split(".")).isdisjoint([*model.peft_config, "embed_tokens", "lm_head"])
    }
    return frozen - adapters


def _plain_parameters(model: nn.Module) -> list[nn.Parameter]:
    """Return the floating-point parameters that are neither quantized nor sharded."""
    dtypes = (torch.float32, *_HALF_DTYPES)
    return [each for each in traversal.parameters(model) if type(each) is nn.Parameter and each.dtype in dtypes]
