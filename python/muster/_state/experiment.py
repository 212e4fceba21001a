"""``Experiment``: the record of what a run trains. It is saved with the state, and has no output folders."""

import math
from array import array
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import numpy
from torch import Tensor, nn
from torch.utils.data import Subset, TensorDataset

from muster._data.preview import SampleReader, spread
from muster._data.samples import unwrap_all
from muster._data.sources import Source
from muster._state.fingerprints import Fingerprint, fingerprint, matches
from muster._state.state import State
from muster._tensors.dtensor import local

# The number of samples that identify a dataset. Two folds of a 10-fold split differ in at least three of them.
_NUM_SAMPLES = 32
# The limits for comparing data that is already in memory.
_NUM_LIST_ROWS = 256
_MAX_TENSOR_ELEMENTS = 1 << 24
# A larger dict is data, such as a vocabulary.
_MAX_NESTED_SETTINGS = 64
_MAX_FROZEN_GROUPS = 64
# The number of elements of each tensor that identify the initial weights.
_NUM_INITIAL_ELEMENTS = 64

INITIAL_WEIGHTS = "the initial weights"
CONTENTS = "some training samples"


@dataclass(frozen=True)
class Experiment:
    """The seeds, data, weights and settings that identify a run. Dicts are compared only in the keys that both have."""

    # The seed of the run, and the one that the model was initialized with.
    seed: int
    model_seed: int
    total_steps: int
    frozen: dict[str, Fingerprint]
    # The indices that the sampler and subsets select, and the contents of some samples.
    indices: dict[str, Fingerprint]
    samples: dict[str, Fingerprint]
    # The values that an interrupted run may change: small ones by name, and the fingerprints of large ones.
    settings: dict[str, str]
    inputs: dict[str, Fingerprint]
    # Whether the program changes its samples, as a curriculum or a replay buffer does. They then count as an input.
    changes_samples: bool = False

    def conflict(self, other: "Experiment") -> str | None:
        """Describe a difference that makes ``other`` another experiment, if there is one."""
        if names := differing(self.frozen, other.frozen):
            return f"different frozen weights ({names[0]})"
        if self.seed != other.seed:
            return f"different seeds ({self.seed} and {other.seed})"
        return self.data_conflict(other)

    def data_conflict(self, other: "Experiment") -> str | None:
        """Describe how the training data differs, unless a single sample was corrected."""
        if differing(self.indices, other.indices):
            return "different training data (another subset of the dataset)"
        if not self.changes_samples and (count := len(differing(self.samples, other.samples))) > 1:
            return f"different training data ({count} of {len(self.samples)} compared samples differ)"
        return None

    def seed_conflict(self, other: "Experiment") -> str | None:
        """Describe the seeds, if they have initialized the models differently."""
        if self.model_seed != other.model_seed and INITIAL_WEIGHTS in differing(self.inputs, other.inputs):
            return f"different seeds for the initial weights ({self.model_seed} and {other.model_seed})"
        return None

    def changes(self, other: "Experiment") -> list[str]:
        """Describe the differences with which ``other`` can continue this experiment."""
        names = differing(self.inputs, other.inputs)
        if CONTENTS not in names and differing(self.samples, other.samples):
            names.append(CONTENTS)
        changes = [
            f"{name} changed from {value} to {other.settings[name]}"
            for name, value in self.settings.items()
            if other.settings.get(name, value) != value
        ]
        return changes + [f"{name} changed" for name in names]


def describe(
    state: State,
    source: Source,
    seed: int,
    total_steps: int,
    settings: Mapping[str, Any],
    on_error: Callable[[str], None],
) -> Experiment:
    """Return the experiment of a program that has not loaded a state yet.

    ``settings`` are those of a trainer. ``on_error`` receives the reason if a sample has to be left out.
    """
    inputs = {INITIAL_WEIGHTS: weights_fingerprint(state)}
    dataset, indices = source.indexed_data()
    with reporting_errors(on_error):
        if contents := _contents_in_memory(dataset):
            inputs[CONTENTS] = fingerprint(contents)
    # With `drop_last`, the number of indices depends on the batch size.
    selections = {f"sampler of {len(indices)}": _sorted_integers(indices)}
    for number, part in enumerate(unwrap_all(dataset)):
        if isinstance(part, Subset):
            selections[f"subset {number}"] = _sorted_integers(part.indices)
    return Experiment(
        seed=seed,
        model_seed=state.model_seed,
        total_steps=total_steps,
        frozen=_frozen_groups(state.frozen),
        indices={name: fingerprint(selection) for name, selection in selections.items()},
        samples=sample_fingerprints(source, on_error),
        settings={**_layer_settings(state.submodules), **{name: str(value) for name, value in settings.items()}},
        inputs=inputs,
    )


def weights_fingerprint(state: State) -> Fingerprint:
    """Return the fingerprint of the first elements of each tensor that the state stores."""
    tensors = [tensor for _, tensor in [*state.parameters, *state.buffers.named] if tensor.is_floating_point()]
    return fingerprint([local(tensor).detach().reshape(-1)[:_NUM_INITIAL_ELEMENTS] for tensor in tensors])


def sample_fingerprints(source: Source, on_error: Callable[[str], None]) -> dict[str, Fingerprint]:
    """Return the fingerprints of evenly spaced samples, by index."""
    dataset, indices = source.indexed_data()
    integers = _sorted_integers(indices)
    chosen = spread(indices, _NUM_SAMPLES) if integers is None else map(int, spread(integers, _NUM_SAMPLES))

    def read() -> tuple[dict[str, Fingerprint], list[str]]:
        reader = SampleReader(dataset)
        fingerprints = {}
        errors: list[str] = []
        for index in chosen:
            with reporting_errors(errors.append):
                fingerprints[repr(index)[:64]] = fingerprint(reader.read([index]))
        return fingerprints, errors

    try:
        fingerprints, errors = source.call_in_reader(read)
    except RuntimeError as error:
        # A sample has crashed the worker.
        on_error(str(error))
        return {}
    if errors:
        on_error(errors[0])
    return fingerprints


@contextmanager
def reporting_errors(on_error: Callable[[str], None]) -> Iterator[None]:
    """Enclose code that reads samples, which can be objects of any class. Only a step that needs one may fail."""
    try:
        yield
    except Exception as error:
        on_error(f"{type(error).__name__}: {error}")


def differing(left: Mapping[str, Fingerprint], right: Mapping[str, Fingerprint]) -> list[str]:
    """Return the shared keys whose fingerprints do not match."""
    return [key for key in left if key in right and not matches(left[key], right[key])]


def numeric_settings(values: Mapping[Any, Any], prefix: str = "") -> dict[str, Any]:
    """Return the numbers and booleans in nested settings. Strings are left out, because they may name a folder."""
    found = {}
    for name, value in values.items():
        if isinstance(value, int | float):
            found[f"{prefix}{name}"] = value
        elif isinstance(value, dict) and len(value) <= _MAX_NESTED_SETTINGS:
            found.update(numeric_settings(value, f"{prefix}{name}."))
    return found


def _sorted_integers(indices: Any) -> Any:
    """Return indices as a sorted range or array, or None if they are not integers."""
    if isinstance(indices, range):
        return indices
    values = indices.tolist() if hasattr(indices, "tolist") else indices
    try:
        return numpy.sort(array("q", values))
    except (TypeError, OverflowError):
        return None


def _frozen_groups(frozen: Sequence[tuple[str, Tensor]]) -> dict[str, Fingerprint]:
    """Return a fingerprint for each group of consecutive frozen parameters, and one for all their shapes."""
    size = math.ceil(len(frozen) / _MAX_FROZEN_GROUPS) or 1
    fingerprints = {}
    for start in range(0, len(frozen), size):
        names, tensors = zip(*frozen[start : start + size], strict=True)
        label = names[0] if len(names) == 1 else f"{names[0]} to {names[-1]}"
        fingerprints[label] = fingerprint([local(tensor) for tensor in tensors])
    if frozen:
        fingerprints["their shapes"] = fingerprint([list(tensor.shape) for _, tensor in frozen])
    return fingerprints


def _contents_in_memory(dataset: Any) -> list[Any]:
    """Return more of a dataset than its sample fingerprints cover, if that takes no time to read."""
    if type(dataset) is TensorDataset:
        return [tensor[:: 1 + tensor.numel() // _MAX_TENSOR_ELEMENTS] for tensor in dataset.tensors]
    return spread(dataset, _NUM_LIST_ROWS) if type(dataset) is list else []


def _layer_settings(modules: Sequence[tuple[str, nn.Module]]) -> dict[str, str]:
    """Return the kinds and the fractional options of PyTorch's own layers, such as dropout probabilities."""
    values: dict[str, set[Any]] = {"the set of layer types": set()}
    for _, module in modules:
        kind = type(module)
        if kind.__module__.startswith("torch.nn.modules."):
            values["the set of layer types"].add(kind.__name__)
            for name in getattr(kind, "__constants__", ()):
                if isinstance(value := vars(module).get(name), float):
                    values.setdefault(f"{name} of {kind.__name__}", set()).add(value)
    return {name: ", ".join(map(str, sorted(items))) for name, items in values.items()}
