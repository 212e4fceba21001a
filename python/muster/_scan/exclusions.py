"""Everything that the scanner leaves out. The manual's page on attributes describes it."""

import io
import weakref
from collections.abc import Iterable
from dataclasses import dataclass
from functools import lru_cache
from types import CodeType, FrameType, ModuleType, TracebackType
from typing import cast

from torch import Tensor, nn
from torch.optim import Optimizer

from muster._internals import others, pytorch
from muster._scan.generators import GLOBAL_GENERATORS
from muster._tensors import traversal

# The attribute in which a class lists the attributes that each process keeps for itself.
LOCAL_DECLARATION = "muster_local"

# Parameters, buffers, submodules, hooks and the training mode. Each is tracked on its own.
MODULE_INTERNALS = frozenset(vars(nn.Module()))

_SKIPPED_TYPES = (type, ModuleType, CodeType, FrameType, TracebackType, io.IOBase, weakref.ref, *weakref.ProxyTypes)

_LOGGERS = (
    "aim clearml codecarbon comet_ml dvclive logging loguru mlflow neptune rich swanlab tensorboard tensorboardX"
    " torch.profiler torch.utils.tensorboard tqdm trackio wandb"
)
_THREADS_AND_CONNECTIONS = "_thread asyncio concurrent multiprocessing.pool socket subprocess threading"
# These wrap or run objects that the run saves.
_MACHINERY = (
    "accelerate bitsandbytes lightning.pytorch.core.optimizer muster pytorch_lightning.core.optimizer"
    " torch._dynamo torch._inductor torch._ops torch.distributed torch.fx torch.jit"
)
_IMMUTABLE_TABLES = "datasets.table pyarrow"
_SKIPPED_PACKAGES = tuple(
    f"{package}."
    for packages in (_LOGGERS, _THREADS_AND_CONNECTIONS, _MACHINERY, _IMMUTABLE_TABLES)
    for package in packages.split()
)


@dataclass(frozen=True)
class Scope:
    """The objects that one scanner leaves out, because the run saves them in another way."""

    # The objects by their `id`. The references keep another object from getting the same one.
    objects: dict[int, object]
    types: tuple[type, ...] = ()

    @staticmethod
    def without(objects: Iterable[object] = (), types: tuple[type, ...] = ()) -> "Scope":
        return Scope({id(each): each for each in (*objects, *GLOBAL_GENERATORS)}, types)

    @staticmethod
    def of_parts(parts: Iterable[object], types: tuple[type, ...] = ()) -> "Scope":
        """Return the scope without the parts of a run, the tensors of its modules and the state of its optimizers."""
        saved: list[object] = []
        for part in parts:
            saved.append(part)
            if isinstance(part, nn.Module):
                saved += [*traversal.modules(part), *traversal.parameters(part), *traversal.buffers(part)]
            elif isinstance(part, Optimizer):
                saved += [part.state, part.param_groups, *part.param_groups]
                saved += [value for group in part.param_groups for value in group.values() if isinstance(value, Tensor)]
        return Scope.without(saved, types)

    def excludes(self, value: object) -> bool:
        return id(value) in self.objects or issubclass(type(value), self.types)


def is_skipped(cls: type) -> bool:
    """Return whether the instances of a class hold no training state, as with loggers and open files."""
    if issubclass(cls, _SKIPPED_TYPES):
        return True
    if issubclass(cls, nn.Module):
        # A quantized layer moves its weights between attributes. Other wrappers, such as FSDP, hold the user's layers.
        return str(cls.__module__).startswith("bitsandbytes.")
    return any(f"{base.__module__}.".startswith(_SKIPPED_PACKAGES) for base in cls.__mro__)


def local_keys(value: object) -> set[str]:
    """Return the attributes that an object or one of its classes declares local."""
    keys = cache_keys(value)
    namespaces = [vars(base) for base in type(value).__mro__]
    for namespace in (instance_dict(value), *namespaces):
        declared = namespace.get(LOCAL_DECLARATION, ())
        keys.update([declared] if isinstance(declared, str) else declared)
    return keys


def declare_local(owner: object, *keys: str) -> None:
    """Add to the local attributes of an object."""
    setattr(owner, LOCAL_DECLARATION, tuple(sorted({*local_keys(owner), *keys})))


def cache_keys(value: object) -> set[str]:
    """Return the attributes that a library is known to compute again in each process."""
    keys = set(_library_caches(type(value)))  # type: ignore[arg-type]
    if issubclass(type(value), nn.Module):
        keys.update(_recomputed_weights(cast(nn.Module, value)))
    return keys


def instance_dict(value: object) -> dict[str, object]:
    """Return an object's ``__dict__``, or an empty one. Unlike ``vars``, this does not run the code of a proxy."""
    try:
        namespace = object.__getattribute__(value, "__dict__")
    except (AttributeError, TypeError):
        return {}
    return namespace if isinstance(namespace, dict) else {}


@lru_cache(maxsize=4096)
def _library_caches(cls: type) -> list[str]:
    keys: list[str] = []
    for base in cls.__mro__:
        package = str(base.__module__).partition(".")[0]
        keys += others.LIBRARY_CACHES.get(f"{package}.{base.__name__}", ())
    return keys


def _recomputed_weights(module: nn.Module) -> list[str]:
    """Return the attributes that ``weight_norm``, ``spectral_norm`` and pruning assign before each forward pass."""
    hooks = pytorch.forward_pre_hooks(module).values()
    settings = [instance_dict(hook) for hook in hooks if type(hook).__module__.startswith("torch.nn.utils.")]
    return [name for each in settings for name in each.values() if isinstance(name, str)]
