"""Reads the autograd graph of a loss, to find out whether its mean over shards equals the loss of the whole batch.

That holds if each term of the loss is a mean over independent samples. The analysis is a heuristic that only reads the
graph. It cannot see compiled regions, custom functions, or tensors without gradients.
"""

import math
import operator
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import accumulate, islice
from typing import Any

from torch import Tensor

from muster._internals import pytorch
from muster._tensors.dtensor import mesh_of

# An autograd node. PyTorch has no common base class for them.
Node = Any

_LINEAR = {"Add", "Sub", "Rsub", "Neg", "Clone", "ToCopy", "View", "Squeeze", "Unsqueeze", "Stack", "Alias", "Select"}
_LINEAR |= {"NanToNum"}
_NONLINEAR = {"Sqrt", "Log", "Log2", "Log10", "Log1P", "Exp", "Pow", "Abs", "Reciprocal", "Relu", "Sigmoid", "Tanh"}
_NONLINEAR |= {"Clamp", "ClampMin", "ClampMax"}
_NONLINEAR_REDUCTIONS = {"Norm", "LinalgVectorNorm", "Max", "Min", "Amax", "Amin", "Std", "Var", "Median", "Logsumexp"}
# Operations in which a constant operand does not imply a dependence on samples, as in a weight penalty.
_ELEMENTWISE = {"Add", "Sub", "Mul", "Div", "Where", "Pow", "MseLoss", "L1Loss", "SmoothL1Loss", "Maximum", "Minimum"}
_LOOKUPS = {"Embedding", "EmbeddingBag", "Index", "IndexSelect", "CompiledFunction"}
# The names under which the first layers and the losses save their data.
_DATA = {"Addmm": "mat1", "Mm": "self", "Convolution": "input", "Embedding": "indices", "EmbeddingBag": "indices"}
_DATA |= {"Gather": "index", "NllLoss": "target", "NllLoss2D": "target"}

# The number of operations that tell one term of a loss from another.
_NUM_IDENTIFYING_NODES = 8

# The values of a loss node's `reduction`.
_MEAN = 1
_SUM = 2
_REDUCTIONS = {"Mean": _MEAN, "Sum": _SUM, "Nansum": _SUM}


@dataclass
class LossAnalysis:
    """The results of analyzing the losses of one micro-batch."""

    num_samples: int
    batch_size: int
    # The terms that read samples in earlier micro-batches, by position and operations. Finding out visits many nodes.
    sample_terms: set[tuple[Any, ...]]
    # The number of elements that each term is a mean over.
    denominators: list[float] = field(default_factory=list)
    # The divisors of sums that do not look like a count of this shard's elements.
    suspect_divisors: list[tuple[float, ...]] = field(default_factory=list)
    # The name of a nonlinear operation on a statistic of the whole shard.
    nonlinear: str = ""
    # The name of an operation that combines different samples.
    mixing: str = ""
    # Whether a term is multiplied by 0, as at the start of a warm-up.
    has_inactive_term: bool = False

    def add(self, root: Node, search_whole_graph: bool) -> None:
        """Analyze a loss.

        Finding its terms is cheap, but searching for operations across samples visits every node.
        """
        seen = set()
        # Each entry has a scalar's node, and the divisors, nonlinear operation and factors above it.
        stack: list[tuple[Node, tuple[float, ...], str, tuple[float, ...]]] = [(root, (), "", ())]
        while stack:
            node, divisors, nonlinear, factors = stack.pop()
            if node in seen:
                continue
            seen.add(node)
            kind = _kind(node)
            inputs = _inputs(node)
            if kind == "Mul" and len(inputs) == 1:
                other = _scalar(node, "other")
                own = _scalar(node, "self")
                self.has_inactive_term |= 0 in (other, own)
                factors = (*factors, other or own or 1.0)
            elif kind == "Div" and len(inputs) == 1 and node.next_functions[0][0] is not None:
                if (divisor := _scalar(node, "other")) is None:
                    continue
                divisors = (*divisors, divisor)
            elif kind in ("Mul", "Div"):
                operands = inputs if kind == "Mul" else inputs[-1:]
                if not nonlinear and all(map(reads_samples, operands)):
                    nonlinear = kind
            elif kind in _NONLINEAR:
                nonlinear = nonlinear or kind
            elif kind not in _LINEAR and not _reduces_reduced_values(node):
                self._add_term(node, divisors, nonlinear, factors)
                continue
            stack.extend((source, divisors, nonlinear, factors) for source in inputs)
        if search_whole_graph and not self.mixing:
            mixing = (node for node in walk(root) if node not in seen and self._mixes_samples(node))
            self.mixing = next((_kind(node) for node in mixing), "")

    def _add_term(self, node: Node, divisors: tuple[float, ...], nonlinear: str, factors: tuple[float, ...]) -> None:
        kind = _kind(node)
        # Python's `sum` of a vector of per-sample losses unbinds it. Functions of its elements are harmless.
        is_vector_sum = kind == "Dot" or (kind == "Unbind" and not nonlinear)
        reduction = _SUM if is_vector_sum else _REDUCTIONS.get(kind) or _saved(node, "reduction")
        if reduction not in (_MEAN, _SUM) and kind not in _NONLINEAR_REDUCTIONS:
            return
        term = (len(self.denominators), *map(type, islice(walk(node), _NUM_IDENTIFYING_NODES)))
        if term not in self.sample_terms and not reads_samples(node):
            return
        self.sample_terms.add(term)
        if nonlinear or kind in _NONLINEAR_REDUCTIONS:
            self.nonlinear = nonlinear or kind
            return
        shape = (self.num_samples,) if is_vector_sum else _input_shape(node)
        if shape is None:
            return
        if kind == "NllLoss" and _has_in_batch_classes(node, shape):
            self.mixing = "one class per sample"
        if len(shape) == 1 and _kind(_inputs(node)[0]) == "Topk":
            self.mixing = "Topk"
        if reduction == _MEAN:
            count = _scalar(node, "total_weight") if kind.startswith("NllLoss") else math.prod(shape)
            if count is not None:
                self.denominators.append(count * math.prod(divisors))
        else:
            self._add_sum(kind, shape, divisors, factors)

    def _add_sum(
        self, kind: str, shape: tuple[int, ...], divisors: tuple[float, ...], factors: tuple[float, ...]
    ) -> None:
        """Record a term that is a sum, and whether it seems to be divided by a count of its own elements."""
        counts = {self.num_samples, *accumulate(shape, operator.mul)}
        divisors += tuple(
            count for count in counts if any(math.isclose(count * factor, 1, rel_tol=1e-6) for factor in factors)
        )
        self.denominators.append(math.prod(divisors))
        whole_batch = {count * self.batch_size // self.num_samples for count in counts} - counts
        num_elements = math.prod(shape)
        if kind.startswith("NllLoss") and len(shape) > 1:
            # A classification loss has one element per row of its input.
            num_elements //= shape[1]
        limit = max(self.num_samples, num_elements)
        plausible = (divisor for divisor in divisors if divisor % self.num_samples == 0 and divisor <= limit)
        if not any(divisor in counts for divisor in divisors) and all(divisor in whole_batch for divisor in plausible):
            self.suspect_divisors.append(divisors)

    def _mixes_samples(self, node: Node) -> bool:
        kind = _kind(node)
        inputs = _inputs(node)
        size = self.num_samples
        # Only sizes are read here: reading a saved tensor would repeat a checkpointed forward pass.
        left = _sizes(node, "self")
        right = _sizes(node, "mat2")
        if kind == "Mm" and left and right:
            is_across_samples = len(inputs) == 2 and ((left[0] == right[1] and left[0] % size == 0) or left[1] == size)
        elif kind in ("Mean", "Sum", "Var", "Std"):
            is_across_samples = _saved(node, "dim") == (0,) and (not left or (len(left) > 1 and left[0] == size))
        elif kind.endswith("BatchNorm"):
            # Instance normalization uses the same operation, on a view that has one sample.
            return bool(_saved(node, "training")) and _kind(node.next_functions[0][0]) != "View"
        else:
            is_across_samples = kind == "Pdist" or (kind in ("Cdist", "EuclideanDist") and len(inputs) == 2)
        return is_across_samples and all(map(reads_samples, inputs))


def reads_samples(root: Node) -> bool:
    """Return whether a value depends on samples, and not only on parameters."""
    for node in walk(root):
        kind = _kind(node)
        has_constant = any(source is None for source, _ in node.next_functions)
        if kind in _LOOKUPS or (has_constant and kind not in _ELEMENTWISE):
            return True
    return False


def data_in(root: Node) -> Iterator[Tensor]:
    """Yield the inputs of the first layers, and the labels."""
    for node in walk(root):
        name = _DATA.get(_kind(node))
        value = _saved(node, name) if name else None
        if type(value) is Tensor and not value.requires_grad:
            yield value


@contextmanager
def observing_losses(observe: Callable[[Tensor], None]) -> Iterator[None]:
    """Call a function with each loss, before its backward pass."""
    original = pytorch.BACKWARD.current()

    def backward(tensors: Any, *args: Any, **kwargs: Any) -> None:
        if isinstance(tensors, Tensor) and tensors.grad_fn is not None:
            observe(tensors)
        original(tensors, *args, **kwargs)

    pytorch.BACKWARD.install(backward)
    try:
        yield
    finally:
        # A loop that is left early removes its own patch first, and this one with it.
        if pytorch.BACKWARD.current() is backward:
            pytorch.BACKWARD.install(original)


def _reduces_reduced_values(node: Node) -> bool:
    """Return whether a node is a sum or mean of one loss, of stacked losses, or of means over the samples."""
    if _kind(node) not in ("Sum", "Mean") or _saved(node, "dim"):
        return False
    (inner,) = _inputs(node)
    kind = _kind(inner)
    shape = _input_shape(node)
    is_stack = kind == "Stack" and shape is not None and len(shape) == 1
    return shape == () or is_stack or (kind == "Mean" and 0 in (_saved(inner, "dim") or ()))


def _has_in_batch_classes(node: Node, shape: tuple[int, ...]) -> bool:
    """Return whether a classification loss pairs each row of a square matrix with another row, as InfoNCE does."""
    # With fewer rows, ordinary labels would match by chance.
    is_large_square = len(shape) == 2 and shape[0] == shape[1] >= 8
    if not is_large_square or (target := _saved(node, "target")) is None:
        return False
    labels = target.tolist()
    return len({(label - row) % len(labels) for row, label in enumerate(labels)}) == 1


def walk(root: Node) -> Iterator[Node]:
    """Yield each node of a graph once."""
    seen = {root}
    stack = [root]
    while stack:
        node = stack.pop()
        yield node
        for source in _inputs(node):
            if source not in seen:
                seen.add(source)
                stack.append(source)


def _inputs(node: Node) -> list[Node]:
    return [source for source, _ in node.next_functions if source is not None]


def _kind(node: Node) -> str:
    return type(node).__name__.partition("Backward")[0]


def _saved(node: Node, name: str) -> Any:
    try:
        return pytorch.saved_for_backward(node, name)
    except RuntimeError:
        # The value was freed or modified, which the backward pass reports.
        return None


def _scalar(node: Node, name: str) -> float | None:
    value = _saved(node, name)
    if isinstance(value, int | float):
        return float(value)
    # Reading a DTensor may take a collective, and FSDP frees the memory of parameters after the forward pass.
    if value is None or value.numel() != 1 or mesh_of(value) is not None or _is_freed(value):
        return None
    return float(value)


def _is_freed(tensor: Any) -> bool:
    return hasattr(tensor, "untyped_storage") and not tensor.untyped_storage().size()


def _sizes(node: Node, name: str) -> tuple[int, ...] | None:
    sizes = _saved(node, f"{name}_sym_sizes")
    return _saved(node, f"{name}_sizes") if sizes is None else sizes


def _input_shape(node: Node) -> tuple[int, ...] | None:
    sizes = _sizes(node, "self")
    if sizes is None:
        sizes = getattr(_saved(node, "self"), "shape", None)
    return None if sizes is None else tuple(sizes)
