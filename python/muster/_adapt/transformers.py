"""Makes ``transformers.Trainer`` and its subclasses construct an adapted class.

The libraries' classes keep their names and their code, because tools patch them from their source. The adapter is
imported on first use, since it imports the modules that this one patches.
"""

import sys
from collections.abc import Callable
from functools import partial, wraps
from typing import Any

from muster._adapt import ranks
from muster._adapt._internals import wrap_on_import
from muster._adapt.deepspeed import arguments, variables
from muster._host.startup import process_view


def install(num_replicas: int) -> None:
    """Patch the modules of Transformers as they are imported, for the batch of ``num_replicas`` processes or groups."""
    wrap_arguments = partial(wrap_on_import, "transformers.training_args")
    wrap_arguments("TrainingArguments.__post_init__", partial(_loading_adapter, num_replicas=num_replicas))
    wrap_arguments("TrainingArguments.world_size", partial(_counting_all_replicas, num_replicas=num_replicas))
    wrap_on_import("transformers.trainer", "Trainer.__new__", _constructing_adapted_class)
    wrap_on_import("accelerate.state", "PartialState.__init__", _hiding_deepspeed)
    if view := process_view():
        ranks.install_for_transformers(view)


def _loading_adapter(original: Callable[[Any], None], num_replicas: int) -> Callable[[Any], None]:
    """Load the adapter with the first arguments, which must know whether this process is rank 0."""

    @wraps(original)
    def post_init(args: Any) -> None:
        from muster.transformers._process import allow_own_output_files

        arguments.initialize(args, original)
        allow_own_output_files(args)
        # Sentence Transformers does this if it finds a process group.
        is_for_sentences = any(base.__module__.startswith("sentence_transformers.") for base in type(args).__mro__)
        if is_for_sentences and num_replicas > 1:
            args.dataloader_drop_last = True

    return post_init


def _hiding_deepspeed(original: Callable[..., None]) -> Callable[..., None]:
    """Keep a ``PartialState`` that precedes the arguments from starting DeepSpeed."""

    @wraps(original)
    def init(*args: Any, **kwargs: Any) -> None:
        variables.hide()
        original(*args, **kwargs)

    return init


def _counting_all_replicas(original: property, num_replicas: int) -> property:
    """Report the processes whose global batch the job has, from which scripts and model cards derive its size."""
    return property(lambda args: original.__get__(args) * num_replicas)


def _constructing_adapted_class(original: Callable[[type], object]) -> object:
    # `wraps` keeps `inspect.signature(Trainer)`.
    @wraps(sys.modules["transformers.trainer"].Trainer.__init__)
    def new(cls: type, *_: object, **__: object) -> object:
        from muster._adapt.trainers import adapted_class

        return original(adapted_class(cls))

    return staticmethod(new)
