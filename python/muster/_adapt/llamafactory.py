"""The profile of LLaMA-Factory."""

import json
import os
import sys
from collections.abc import Callable, Iterator
from functools import wraps
from pathlib import Path
from typing import Any

from muster._adapt._internals import wrap_on_import
from muster._adapter.process_count import check_process_count
from muster._adapter.profile import Profile
from muster._adapter.refusals import reject
from muster._checks.versions import warn_if_untested
from muster._plan import launch_plan
from muster._state.experiment import numeric_settings

_TESTED_VERSION = "0.9.5"
_LOG_FILE = "trainer_log.jsonl"

_TRACKERS = ("LogCallback", "ModuleProfilerCallback", "ReporterCallback", "SwanLabCallbackExtension")
_REPORTING_OPTIONS = ("compute_accuracy", "include_effective_tokens_per_second", "plot_loss", "use_swanlab")
_STAGES = ("pt", "sft", "rm", "dpo")
# `pissa_convert` would save trained weights as the initial ones after a restart.
_UNSUPPORTED_OPTIONS = ("use_apollo", "use_badam", "use_galore", "use_hyper_parallel", "use_mca", "pissa_convert")


class LlamaFactoryProfile(Profile):
    def __init__(self) -> None:
        warn_if_untested("llamafactory", sys.modules["llamafactory"].__version__, _TESTED_VERSION, _TESTED_VERSION)

    def is_tracker(self, callback: object) -> bool:
        return type(callback).__module__.startswith("llamafactory.") and type(callback).__name__ in _TRACKERS

    def edits_checkpoints(self, trainer: Any) -> bool:
        return trainer.finetuning_args.stage == "rm"

    def settings(self, trainer: Any) -> dict[str, Any]:
        numbers = numeric_settings(vars(trainer.finetuning_args))
        return {name: value for name, value in numbers.items() if name not in _REPORTING_OPTIONS}


def install(num_replicas: int) -> None:
    """Patch the tool's modules as they are imported, for the batch of ``num_replicas`` processes or groups."""
    _check_requested_processes(num_replicas)
    _use_expandable_segments()
    wrap_on_import("llamafactory.hparams.parser", "get_ray_args", _refusing_ray)
    wrap_on_import("llamafactory.hparams.finetuning_args", "FinetuningArguments.__post_init__", _checking_options)
    wrap_on_import("llamafactory.train.callbacks", "LogCallback.on_init_end", _keeping_log)
    wrap_on_import("llamafactory.train.callbacks", "LogCallback.on_train_begin", _continuing_log)


def _check_requested_processes(num_replicas: int) -> None:
    """Check the number that the tool would pass to torchrun, which it skips on a rank's single GPU."""
    text = os.environ.get("NPROC_PER_NODE", "")
    # In a replica group, and with FORCE_TORCHRUN, the replacement for torchrun checks it.
    is_skipped = launch_plan().kind == "run" and not _is_enabled("FORCE_TORCHRUN", default="0")
    if text.isdecimal() and launch_plan().has_gpu and is_skipped:
        check_process_count("NPROC_PER_NODE", int(text), num_replicas, group_size=1)


def _is_enabled(variable: str, default: str) -> bool:
    return os.environ.get(variable, default).lower() in ("true", "y", "1")


def _use_expandable_segments() -> None:
    """Configure the allocator as the tool does when it starts torchrun, which it skips on a rank's single GPU."""
    if _is_enabled("OPTIM_TORCH", default="1") and "PYTORCH_ALLOC_CONF" not in os.environ:
        os.environ.setdefault("PYTORCH_CUDA_ALLOC_CONF", "expandable_segments:True")


def _refusing_ray(original: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(original)
    def get_ray_args(*args: Any, **kwargs: Any) -> Any:
        options = original(*args, **kwargs)
        if options.use_ray:
            reject("LLaMA-Factory's Ray launcher (USE_RAY)")
        return options

    return get_ray_args


def _checking_options(original: Callable[[Any], None]) -> Callable[[Any], None]:
    """Refuse options before the tool loads their packages, the data and the model."""

    @wraps(original)
    def post_init(options: Any) -> None:
        reject(next(_option_problems(options), None))
        original(options)

    return post_init


def _option_problems(options: Any) -> Iterator[str]:
    if options.stage not in _STAGES:
        yield f"stage: {options.stage} (only {', '.join(_STAGES)})"
    yield from (name for name in _UNSUPPORTED_OPTIONS if getattr(options, name, False))


def _keeping_log(original: Callable[..., None]) -> Callable[..., None]:
    """Drop the event that deletes the log, because a process does not know yet whether it has been restarted."""
    return wraps(original)(lambda *_, **__: None)


def _continuing_log(original: Callable[..., None]) -> Callable[..., None]:
    """Remove the lines that a new rank 0 is about to write: those of the current step, and any later ones."""

    @wraps(original)
    def on_train_begin(callback: object, args: Any, state: Any, control: object, **kwargs: object) -> None:
        file = Path(args.output_dir, _LOG_FILE)
        if file.is_file() and (state.global_step or args.overwrite_output_dir):
            _truncate_log(file, state.global_step)
        original(callback, args, state, control, **kwargs)

    return on_train_begin


def _truncate_log(file: Path, step: int) -> None:
    with file.open("r+b") as stream:
        lines = stream.readlines()
        while lines and not _precedes(lines[-1], step):
            lines.pop()
        stream.truncate(sum(map(len, lines)))


def _precedes(line: bytes, step: int) -> bool:
    try:
        return json.loads(line)["current_steps"] < step
    except (KeyError, TypeError, ValueError):
        # A killed process may have written a part of its last line.
        return False
