"""Makes a loss independent of a sample's position in its batch, so that two ways to compute it can be compared.

``model.eval()`` would turn off dropout too, but also batch normalization, auxiliary losses and activation
checkpointing, and it would leave the noise of a VAE or a diffusion model on.
"""

from collections.abc import Sequence
from functools import cache
from typing import Any

import torch
from torch import Tensor

from muster._internals import operators

# The operators that fill a tensor from one distribution.
_FILLS = {"rand", "randn", "randint", "uniform", "normal", "random", "exponential", "bernoulli"}
# The arguments with which fused attention and RNN kernels take their dropout probability.
_DROPOUT_ARGUMENTS = ("dropout_p", "dropout")
# The length of the interval from which `torch.rand` draws.
_INTERVAL = 0.1
# Rejection sampling may never succeed if all elements are equal.
_MAX_DRAWS = 20_000


class ConstantNoise(operators.TorchDispatchMode):
    """Turns off dropout, and fills every other random tensor with a single random number.

    The exception is a mask with a row per sample, as in masked language modeling. It sets how many labels each sample
    has, so each row is drawn from a seed of its own.

    Args:
        rows: The positions of the samples in their whole batch.
        level: A number from 0 to 1, near which ``torch.rand`` draws. Different levels take both branches of a test
            such as ``torch.rand(...) < 0.15``.
    """

    supports_higher_order_operators = True

    def __init__(self, rows: range, level: float) -> None:
        super().__init__()
        self._rows = rows
        self._level = level
        self._num_draws = 0
        # Whether an operator has drawn random numbers that depend on the batch.
        self.is_random = False
        # The dtypes of all results, which tell how large rounding errors can be.
        self.dtypes: set[torch.dtype] = set()

    def __torch_dispatch__(
        self, func: Any, types: Sequence[type], args: Any = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        result = self._call(func, list(args), dict(kwargs or {}))
        if isinstance(result, Tensor):
            self.dtypes.add(result.dtype)
        return result

    def _call(self, func: Any, args: list[Any], kwargs: dict[str, Any]) -> Any:
        if not operators.schema.exists(func):
            return func(*args, **kwargs)
        name, argument_names = _describe(func)
        for position, argument in enumerate(argument_names[: len(args)]):
            if argument in _DROPOUT_ARGUMENTS:
                args[position] = 0.0
        if name == "native_dropout":
            return func(args[0], 0.0, True)
        is_supported = name.removesuffix("_like").rstrip("_") in _FILLS and "out" not in kwargs
        if not is_supported:
            self.is_random |= "generator" in argument_names
            return func(*args, **kwargs)
        sizes = (args[position] for position, argument in enumerate(argument_names) if argument == "size")
        shape = tuple(next(sizes, getattr(args[0], "shape", ())))
        has_rows = shape[:1] == (len(self._rows),)
        if kwargs.get("generator") is not None:
            if not has_rows:
                # This is probably a constant, such as a random projection, which the program may cache.
                return func(*args, **kwargs)
            kwargs["generator"] = None
        if has_rows and len(shape) == 2 and name in ("rand", "rand_like", "bernoulli"):
            return self._draw_rows(func, args, kwargs, num_columns=shape[1])
        if name.startswith("bernoulli"):
            return _keep_all(*args, is_in_place=name.endswith("_"))
        return self._fill(func, args, kwargs)

    def _draw_rows(self, func: Any, args: list[Any], kwargs: dict[str, Any], num_columns: int) -> Tensor:
        """Return a uniform or Bernoulli sample whose rows do not depend on the other samples, or on padding."""
        seed = int(torch.randint(1 << 30, (), device="cpu"))
        generators = (torch.Generator().manual_seed(seed + row) for row in self._rows)
        values = torch.stack([torch.rand(num_columns, generator=each, device="cpu") for each in generators])
        if _describe(func)[0] == "bernoulli":
            return (values.to(args[0].device) < args[-1]).to(args[0].dtype)
        return self._fill(func, args, kwargs).copy_(values)

    def _fill(self, func: Any, args: list[Any], kwargs: dict[str, Any]) -> Tensor:
        """Call a random operator for one element, and repeat the result."""
        self._num_draws += 1
        if self._num_draws > _MAX_DRAWS:
            raise RuntimeError(f"one batch draws more than {_MAX_DRAWS} random tensors")
        name, argument_names = _describe(func)
        first = args[0]
        if "size" in argument_names:
            position = argument_names.index("size")
            shape = args[position]
            args[position] = []
        elif name == "normal":
            deviation = args[1] if len(args) > 1 else 1.0
            return first + deviation * torch.randn(()).item()
        else:
            shape = first.shape
            args[0] = first.new_empty(())
            kwargs.pop("memory_format", None)
        value = func(*args, **kwargs)
        if name in ("rand", "rand_like"):
            value = self._level * (1 - _INTERVAL) + value * _INTERVAL
        return first.fill_(value) if name.endswith("_") else value.expand(shape).clone()


@cache
def _describe(func: Any) -> tuple[str, list[str]]:
    """Return the name of an operator, and those of its arguments."""
    schema = operators.schema(func)
    return schema.name.removeprefix("aten::"), [argument.name for argument in schema.arguments]


def _keep_all(tensor: Tensor, probability: Tensor | float | None = None, *, is_in_place: bool) -> Tensor:
    """Return the Bernoulli sample that has a 1 wherever that is possible."""
    if probability is None:
        probability = 0.5 if is_in_place else tensor
    output = tensor if is_in_place else torch.empty_like(tensor)
    return output.copy_(torch.as_tensor(probability) > 0)
