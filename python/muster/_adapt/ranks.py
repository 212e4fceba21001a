"""Gives the program the same ranks through the frameworks' attributes as through ``torch.distributed``. See ADR 75."""

from collections.abc import Callable
from functools import cache, partial, wraps
from types import FrameType, ModuleType
from typing import Any

from muster._adapt._internals import class_attribute, wrap_on_import
from muster._adapter.model_sums import MODEL_SUMS
from muster._host.startup import ProcessView, when_imported
from muster._internals import frames

# Returns the program's value, or None if it gets the real one.
Answer = Callable[[FrameType], int | None]


def install_for_transformers(view: ProcessView) -> None:
    """Patch Transformers and Accelerate as they are imported."""
    wrap_on_import("transformers.training_args", "TrainingArguments.__post_init__", partial(_initializing, view=view))
    if view.num_replicas > 1:
        view.model_sums = MODEL_SUMS
        # Accelerate's collectives need this state, whichever trainer the program uses.
        wrap_on_import("accelerate.state", "PartialState.__init__", partial(_watching_collectives, view=view))
    when_imported("accelerate.state", partial(_show_in_states, view))
    when_imported("accelerate.accelerator", lambda module: _show(view, module.Accelerator, _accelerate_answers(view)))


@cache
def show_in_lightning(view: ProcessView, trainer_type: type, module_type: type) -> None:
    """Patch the adapter's trainer and ``LightningModule``."""
    answers = {"global_rank": view.rank, "local_rank": _recording(view.device_rank)}
    _show(view, module_type, answers)
    _show(view, trainer_type, {**answers, "world_size": _recording(view.world_size)})


def _initializing(original: Callable[[Any], None], view: ProcessView) -> Callable[[Any], None]:
    @wraps(original)
    def post_init(args: Any) -> None:
        original(args)
        # The original has loaded the adapter, whose patches must lie below these.
        _show_in_arguments(view)
        # Transformers 5 leaves this at -1 under torchrun too.
        if args.local_rank >= 0:
            _show_local_rank(view)
        view.initialize()

    return post_init


def _watching_collectives(original: Callable[..., None], view: ProcessView) -> Callable[..., None]:
    @wraps(original)
    def init(*args: Any, **kwargs: Any) -> None:
        from muster._adapt import gathers

        original(*args, **kwargs)
        gathers.install(view)

    return init


@cache
def _show_in_arguments(view: ProcessView) -> None:
    from transformers import TrainingArguments

    answers = {
        "process_index": view.rank,
        "local_process_index": _recording(view.device_rank),
        "world_size": view.world_size,
    }
    _show(view, TrainingArguments, answers)


@cache
def _show_local_rank(view: ProcessView) -> None:
    from transformers import TrainingArguments

    _store_in_instances(TrainingArguments, "local_rank")
    _show(view, TrainingArguments, {"local_rank": _in_trial_only(view)})


def _show_in_states(view: ProcessView, module: ModuleType) -> None:
    answers = _accelerate_answers(view)
    for state_type in (module.PartialState, module.AcceleratorState):
        for name in answers:
            _store_in_instances(state_type, name)
        _show(view, state_type, answers)


def _accelerate_answers(view: ProcessView) -> dict[str, Answer]:
    def process_index(frame: FrameType) -> int | None:
        # Before training, scripts put this number into their `device_map`.
        return view.device_rank(frame) if view.shard is None else view.rank(frame)

    return {"num_processes": view.world_size, "process_index": process_index, "local_process_index": view.device_rank}


def _recording(answer: Answer) -> Answer:
    """Let the view record a read, but keep the adapter's value."""

    def record(frame: FrameType) -> None:
        answer(frame)

    return record


def _in_trial_only(view: ProcessView) -> Answer:
    """Keep a local rank that is the same on all ranks, except in the trial of rank 1."""

    def answer(frame: FrameType) -> int | None:
        rank = view.device_rank(frame)
        return rank if view.second_rank.output_file else None

    return answer


def _show(view: ProcessView, owner: type, answers: dict[str, Answer]) -> None:
    for name, answer in answers.items():
        class_attribute(owner, name).wrap(_answering, view=view, name=name, answer=answer)


def _answering(original: property, view: ProcessView, name: str, answer: Answer) -> property:
    def get(owner: object) -> Any:
        real = original.__get__(owner)
        frame = frames.frame_outside_module()
        if name == "num_processes" and MODEL_SUMS.includes(frame):
            return real * view.num_replicas
        shown = answer(frame) if view.is_program(frame) else None
        return real if shown is None else shown

    return property(get, original.fset, doc=original.__doc__)


def _store_in_instances(owner: type, name: str) -> None:
    """Turn a plain attribute into a property that reads and writes the instance's ``__dict__``."""

    def get(instance: object) -> Any:
        try:
            return vars(instance)[name]
        except KeyError:
            raise AttributeError(name) from None

    def assign(instance: object, value: object) -> None:
        vars(instance)[name] = value

    setattr(owner, name, property(get, assign))
