"""torchtitan's private names, and the patches of its classes. The adapter accepts only one minor version."""

from collections.abc import Callable
from typing import Any

from torchtitan.components.checkpointer.base import ModelWrapper
from torchtitan.models.common.attention import FlexInnerAttention

# The parts of the model that a checkpointer reads from `initial_load_path`.
_BASE_VIEWS = ("_fresh_start_model_view", "_resume_base_model_view")


def wrap_constructor(owner: Any, decorator: Callable[[Any], Any]) -> None:
    owner.__init__ = decorator(owner.__init__)


def stop_autotuning() -> None:
    """Choose attention kernels as ``debug.deterministic`` does. A restarted process could get others by timing them."""
    FlexInnerAttention.inductor_configs.update(max_autotune=False, coordinate_descent_tuning=False)


def is_save_due(checkpointer: Any, step: int, is_last: bool) -> bool:
    return bool(checkpointer._should_save(step, is_last))


def checkpoint_folder(checkpointer: Any, step: int, is_last: bool = False) -> str:
    return str(checkpointer._create_last_step_id(step) if is_last else checkpointer._create_checkpoint_id(step))


def newest_step(checkpointer: Any) -> int:
    """Return the step of the newest complete checkpoint, or -1."""
    return int(checkpointer._find_load_step())


def restrict_base_views(checkpointer: Any, restrict: Callable[[ModelWrapper], ModelWrapper]) -> dict[str, Any]:
    """Return attributes with which a checkpointer reads less from ``initial_load_path``."""
    return {name: restrict(view) for name in _BASE_VIEWS if (view := getattr(checkpointer, name))}
