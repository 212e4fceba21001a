"""The private names and patches of the tools that ``--adapt`` supports. This module imports none of them."""

from collections.abc import Callable
from types import ModuleType

from torch import Tensor

from muster._host.startup import when_imported
from muster._internals.library import Field, Library, Patch

ACCELERATE = Library("accelerate")
AXOLOTL = Library("axolotl")
TRANSFORMERS = Library("transformers")

# The private methods of the trainer that the translation of a DeepSpeed configuration overrides.
DEEPSPEED_METHODS = ("_prepare_input", "_load_from_checkpoint")

num_trainable_tokens: Field[Tensor | None] = AXOLOTL.field("_tkps_trainable_acc")
num_tokens: Field[int] = AXOLOTL.field("_tkps_total_acc")

# The modules in which Axolotl replaces a method that the adapter does not call, with those methods.
AXOLOTL_SKIPPED_METHODS = {
    # The first two serve only `balance_labels`, and the third prints a line.
    "axolotl.core.trainers.base": ("_init_training_state", "_run_epoch", "evaluate"),
    # These serve only models that are sharded when they are loaded, DDP and DeepSpeed. Training calls `_wrap_model`.
    "axolotl.core.trainers.mixins.distributed_parallel": ("_prepare_for_training", "_wrap_model"),
    # Muster seeds each micro-batch.
    "axolotl.core.trainers.mixins.rng_state_loader": ("_load_rng_state",),
    # These leave NaN out of the mean loss, as the adapter does.
    "axolotl.monkeypatch.transformers.trainer_loss_calc": ("_maybe_log_save_evaluate", "evaluation_loop"),
}


def wrap_on_import(module: str, path: str, decorator: Callable[..., object]) -> None:
    """Replace ``function`` or ``Class.method`` with ``decorator(original)``, before another module can import it."""
    library = Library(module.partition(".")[0])
    class_name, _, name = path.rpartition(".")

    def wrap(imported: ModuleType) -> None:
        owner = library.get(imported, class_name) if class_name else imported
        library.patch(name, of=owner).wrap(decorator)

    when_imported(module, wrap)


def class_attribute(owner: type, name: str) -> Patch:
    """Declare an attribute that Muster replaces in a class of any framework."""
    return Library(owner.__module__.partition(".")[0]).patch(name, of=owner)
