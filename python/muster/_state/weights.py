"""The parameters that a run saves in shared memory, which survives a crash of this process.

Every parameter is stored as float32. A float32 parameter on the CPU uses the shared memory directly. For a bfloat16 or
float16 parameter, the stored values are its master weights: optimizers update those, and the model computes with their
rounded copy. In a job without master weights, they are an exact copy of the parameter instead.
"""

from collections.abc import Iterator
from contextlib import contextmanager

import torch
from torch import Tensor, nn

from muster._plan import launch_plan
from muster._tensors.memory import as_integers, is_on_device, move_values, release_pages

HALF_DTYPES = (torch.bfloat16, torch.float16)
_DEVICE_TYPES = ["cpu", "cuda"]

# The number of elements that are compared at a time, which bounds the temporary memory.
_BLOCK_SIZE = 1 << 18


class Weight:
    """A float32 parameter and its storage in the shared memory."""

    def __init__(self, name: str, parameter: nn.Parameter) -> None:
        self.name = name
        self.parameter = parameter
        self._is_on_device = is_on_device(parameter.device)
        self._address: int | None = None
        # The values of the last save, while the parameter has provisional ones.
        self._saved: Tensor | None = None

    @property
    def update_dtype(self) -> torch.dtype:
        """The dtype of the values and the gradient that optimizers see."""
        return torch.float32

    def attach(self, view: Tensor) -> None:
        """Store the parameter in ``view``. Call :meth:`save` or :meth:`load` next."""
        self.view = view
        self._address = view.data_ptr()

    def save(self) -> None:
        """Move the values to the shared memory, unless they are already there or on a device."""
        self._check_shape()
        self._saved = None
        if not self._is_on_device and self.parameter.data_ptr() != self._address:
            values = self.parameter.data
            self.parameter.data = self.view
            move_values(self.view, values)

    def copy_to_host(self) -> None:
        """Copy the values to the shared memory if they are on a device. Call :meth:`save` first."""
        self.back_up(self.view)

    def back_up(self, target: Tensor) -> None:
        """Copy the saved values to a tensor that can represent them, if they are on a device."""
        for _, values in self.device_tensors():
            target.copy_(values)

    def release_host_copy(self) -> None:
        """Free the memory that :meth:`copy_to_host` has written."""
        if self._is_on_device:
            release_pages(self.view)

    def load(self, backup: Tensor | None = None) -> None:
        """Load the values from the shared memory, or from the target of :meth:`back_up`."""
        self._saved = None
        if self._is_on_device:
            self.parameter.data.copy_(self.view if backup is None else backup)
        else:
            self.parameter.data = self.view

    def detach(self, private: Tensor) -> None:
        """Use ``private``, a private copy of the stored values, until the next :meth:`save` or :meth:`load`."""
        if self.parameter.data_ptr() == self._address:
            self.parameter.data = private

    def is_in_shared_memory(self) -> bool:
        """Return whether the model computes directly with the values in the shared memory."""
        return not self._is_on_device

    def device_tensors(self) -> Iterator[tuple[Tensor, Tensor]]:
        """Yield the view in the shared memory and the saved values, if they are on a device."""
        if self._is_on_device:
            yield self.view, self.parameter.data if self._saved is None else self._saved

    @property
    def is_provisional(self) -> bool:
        """Whether :meth:`make_provisional` has set the saved values aside."""
        return self._saved is not None

    def make_provisional(self) -> None:
        """Keep changes to the parameter out of the saved state until the next :meth:`save`."""
        if self._is_on_device and self._saved is None:
            self._saved = self.parameter.data.clone()
        elif self.parameter.data_ptr() == self._address:
            self._saved = self.view
            self.parameter.data = self.view.clone()

    @contextmanager
    def changing_provisionally(self) -> Iterator[Tensor]:
        """Yield provisional values to change in place. The parameter's version counter stays the same."""
        self.make_provisional()
        yield self.parameter.data

    def _check_shape(self) -> None:
        if self.parameter.shape != self.view.shape:
            raise RuntimeError(
                f"{self.name} changed shape from {list(self.view.shape)} to {list(self.parameter.shape)};"
                " parameter shapes must not change after muster.Run is created"
            )


class PlainHalfWeight(Weight):
    """A bfloat16 or float16 parameter that optimizers update directly, as in a plain loop."""

    def __init__(self, name: str, parameter: nn.Parameter) -> None:
        super().__init__(name, parameter)
        self._dtype = parameter.dtype

    @property
    def update_dtype(self) -> torch.dtype:
        return self._dtype

    def attach(self, view: Tensor) -> None:
        super().attach(view)
        if not self._is_on_device:
            # Fused optimizers need the strides of their state, which is in the shared memory.
            self.parameter.data = self.parameter.data.contiguous()

    def save(self) -> None:
        self._check_shape()
        self._saved = None
        if not self._is_on_device:
            self.view.copy_(self.parameter.data)

    def load(self, backup: Tensor | None = None) -> None:
        self._saved = None
        self.parameter.data.copy_(self.view if backup is None or not self._is_on_device else backup)

    def is_in_shared_memory(self) -> bool:
        return False

    def make_provisional(self) -> None:
        if self._saved is None:
            self._saved = self.parameter.data.clone() if self._is_on_device else self.view


class HalfWeight(Weight):
    """A bfloat16 or float16 parameter with float32 master weights."""

    def __init__(self, name: str, parameter: nn.Parameter) -> None:
        super().__init__(name, parameter)
        self._master: Tensor | None = None

    def attach(self, view: Tensor) -> None:
        super().attach(view)
        self._rounded = self.parameter.data = self.parameter.data.clone(memory_format=torch.contiguous_format)
        self._master = None

    def save(self) -> None:
        self._check_shape()
        self._saved = None
        if self._master is None:
            self._master = self._rounded.float() if self._is_on_device else self.view.copy_(self._rounded)
        self._copy_changes_to_master(self._master)
        if not self._is_on_device and self._master is not self.view:
            self._master = self.view.copy_(self._master)

    def load(self, backup: Tensor | None = None) -> None:
        self._saved = None
        source = self.view if backup is None else backup
        self._master = source.to(self._rounded.device, copy=True) if self._is_on_device else self.view
        self.parameter.data = self._rounded.copy_(self._master)

    def detach(self, private: Tensor) -> None:
        if self._master is self.view:
            self._master = private

    def is_in_shared_memory(self) -> bool:
        return False

    def device_tensors(self) -> Iterator[tuple[Tensor, Tensor]]:
        if self._is_on_device and self._master is not None:
            yield self.view, self._master if self._saved is None else self._saved

    def make_provisional(self) -> None:
        if self._master is not None and self._saved is None:
            self._saved = self._master
            self._master = self._master.clone()

    @contextmanager
    def changing_provisionally(self) -> Iterator[Tensor]:
        self.make_provisional()
        with self.as_master():
            yield self.parameter.data

    @contextmanager
    def as_master(self) -> Iterator[None]:
        """Temporarily replace the parameter and its gradient with float32 tensors, and then round the result."""
        parameter = self.parameter
        master = self._master
        if parameter.dtype not in HALF_DTYPES:
            # Calls are nested, or the program has converted the model after its loop.
            yield
            return
        if master is None or _metadata(parameter) != _metadata(self._rounded):
            master = parameter.data.float()
        else:
            self._copy_changes_to_master(master)
        rounded = parameter.data
        parameter.data = master
        if parameter.grad is not None and parameter.grad.dtype != torch.float32:
            parameter.grad = parameter.grad.float()
        try:
            yield
        finally:
            if parameter.data_ptr() != master.data_ptr():
                master.copy_(parameter.data)
            parameter.data = rounded.copy_(master)

    def _copy_changes_to_master(self, master: Tensor) -> None:
        """Copy the elements that the program has changed, for example by clamping, to the master weights.

        The values are compared, because version counters miss changes through ``.data``. Both the update and the save
        must compare them: a change that is undone in between would otherwise count only if the program restarts.
        """
        if self.parameter.data_ptr() != self._rounded.data_ptr():
            self.parameter.data = self._rounded.copy_(self.parameter.data)
        if self._is_on_device:
            # A comparison would wait for all queued work.
            _copy_changed_elements(master, self._rounded)
            return
        blocks = zip(master.view(-1).split(_BLOCK_SIZE), self._rounded.view(-1).split(_BLOCK_SIZE), strict=True)
        for exact, rounded in blocks:
            if not torch.equal(as_integers(exact.to(rounded.dtype)), as_integers(rounded)):
                _copy_changed_elements(exact, rounded)


def create_weight(name: str, parameter: nn.Parameter) -> Weight:
    """Return the weight for a parameter, or raise an error if its dtype or device is not supported."""
    if parameter.is_complex():
        raise TypeError(
            f"{name} is {parameter.dtype}, but muster.Run trains only real parameters; store it as"
            " torch.view_as_real(values), and call torch.view_as_complex on it in the forward pass"
        )
    if parameter.layout != torch.strided:
        raise TypeError(f"{name} is a sparse tensor; train its values as a dense parameter, and build it from those")
    if parameter.dtype not in (torch.float32, *HALF_DTYPES):
        raise TypeError(
            f"{name} is {parameter.dtype}; muster.Run trains only float32, bfloat16 and float16 parameters: call"
            " model.float() first"
        )
    if parameter.device.type not in _DEVICE_TYPES:
        raise TypeError(f"{name} is on {parameter.device}; muster.Run supports only CPU and CUDA devices")
    if parameter.dtype not in HALF_DTYPES:
        return Weight(name, parameter)
    return HalfWeight(name, parameter) if launch_plan().has_master_weights else PlainHalfWeight(name, parameter)


def set_gradient(parameter: Tensor, gradient: Tensor) -> None:
    """Set ``.grad`` without a copy, even to a float32 tensor if the parameter has a lower precision."""
    if gradient.dtype == (getattr(parameter, "grad_dtype", None) or parameter.dtype):
        parameter.grad = gradient
    else:
        # PyTorch checks the dtype only when `.grad` is assigned.
        is_sparse = gradient.is_sparse
        parameter.grad = gradient.to(parameter.dtype) if is_sparse else parameter.new_empty(()).expand(parameter.shape)
        parameter.grad.data = gradient


def _copy_changed_elements(exact: Tensor, rounded: Tensor) -> None:
    """Overwrite the elements of ``exact`` that no longer round to those of ``rounded``."""
    is_unchanged = exact.to(rounded.dtype).view(torch.int16) == rounded.view(torch.int16)
    torch.where(is_unchanged, exact, rounded.float(), out=exact)


def _metadata(tensor: Tensor) -> tuple[torch.device, torch.dtype, torch.Size]:
    return tensor.device, tensor.dtype, tensor.shape
