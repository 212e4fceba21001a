"""The errors for features of a Transformers trainer that the adapter does not support."""

from typing import NoReturn

from muster._plan import launch_plan
from muster._warnings import refusal_error

# The attribute of `TrainingArguments` in which `--adapt` keeps their DeepSpeed configuration.
TRANSLATION_ATTRIBUTE = "_muster_deepspeed"


def reject(name: str | None, adapter: str = "muster.transformers", remedy: str | None = None) -> None:
    """Raise an error for an unsupported feature, unless ``name`` is None."""
    if name:
        _raise(name, adapter, remedy)


def reject_deepspeed(name: str) -> NoReturn:
    """Raise an error for a DeepSpeed configuration that is not translated."""
    if _is_adapted():
        remedy = "pass it to the constructor of TrainingArguments and import the trainer from its own package"
    else:
        remedy = "import the trainer from its own package and use `muster run --adapt`, which translates it"
    _raise(name, "muster.transformers", remedy)


def _raise(name: str, adapter: str, remedy: str | None = None) -> NoReturn:
    if _is_adapted():
        adapter = "--adapt"
        remedy = remedy or "change that setting"
        alternative = "use `muster run` without --adapt"
    else:
        remedy = remedy or "remove it"
        alternative = "import the trainer from its own package and use `muster run`"
    raise refusal_error(
        f"{adapter} does not support {name}; {remedy}, or {alternative} as a replacement for torchrun, which restarts"
        " from your last checkpoint"
    )


def _is_adapted() -> bool:
    return launch_plan().adapted_replicas is not None
