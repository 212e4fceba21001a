"""The libraries of which Muster needs only a few private names or patches. Importing this module imports none."""

import sys
from collections.abc import Callable
from typing import Any

from muster._internals.library import Library, Patch

ACCELERATE = Library("accelerate")
_EMA = Library("torch_ema")
_MLFLOW = Library("mlflow")
_TENSORBOARD = Library("tensorboard")
_TRANSFORMERS = Library("transformers")
_WANDB = Library("wandb")

# The attribute through which Hugging Face Datasets wraps the examples of a stream.
WRAPPED_EXAMPLES = "_ex_iterable"

_SET_BY_SAVING = ("architectures", "auto_map", "dtype", "transformers_version")
# A classifier derives this from the type of its labels.
_SET_BY_FIRST_BATCH = ("problem_type",)
# The attributes that libraries would declare local, by the package and the name of a base class. These are not
# verified: a renamed one only appears in the warning about unsaved attributes.
LIBRARY_CACHES = {
    "omegaconf.Node": ("_flags_cache",),
    "PIL.Image": ("_exclusive_fp", "_fp", "_im", "_readonly", "fp", "im", "map", "png", "readonly", "tile"),
    "PIL.PngImageFile": ("_PngImageFile__idat", "_text"),
    "pandas.BaseGrouper": ("_cache",),
    "pandas.Grouping": ("_cache",),
    "pandas.PandasObject": ("_cache",),
    "peft.BaseTuner": ("prepare_inputs_for_generation",),
    "sentence_transformers.BaseDataCollator": ("_warned_columns",),
    "sentence_transformers.BaseModel": ("_similarity", "_similarity_fn_name", "_similarity_pairwise"),
    "torch.DistributedDataParallel": (
        *("_comm_hooks", "_has_rebuilt_buckets", "_lazy_init_ran", "_static_graph_delay_allreduce_enqueued"),
        *("logger", "modules_buffers", "named_module_buffers", "reducer"),
        *("require_backward_grad_sync", "require_forward_param_sync"),
    ),
    "sentence_transformers.Transformer": (
        "_chat_template_suffix_cache",
        "_method_signature_cache",
        "_prompt_length_mapping",
    ),
    "torch.DataLoader": ("_IterableDataset_len_called", "_iterator", "generator"),
    "torch.LRScheduler": ("_get_lr_called_within_step", "_is_initial"),
    "torch.Optimizer": ("_muster_contexts", "_opt_called", "_step_count", "_warned_capturable_if_run_uncaptured"),
    "torch.Parameter": ("_dynamo_static_input_type", "_is_hf_initialized"),
    "torch.RecursiveScriptModule": ("forward",),
    "torch.RNNBase": ("_flat_weight_refs", "_flat_weights"),
    # These use only the length of their dataset, which is scanned on its own.
    "torch.RandomSampler": ("data_source",),
    "torch.SequentialSampler": ("data_source",),
    # The run sets these for every epoch.
    "torch.Sampler": ("epoch", "generator"),
    "torch_geometric.GlobalStorage": ("_cached_attr",),
    "transformers.DataCollatorForLanguageModeling": ("_generator_pid",),
    "transformers.PreTrainedConfig": (*_SET_BY_SAVING, *_SET_BY_FIRST_BATCH),
    "transformers.PretrainedConfig": (*_SET_BY_SAVING, *_SET_BY_FIRST_BATCH),
    "transformers.PreTrainedModel": (
        "_axolotl_num_parameters_cache",
        "_kernels_mode",
        "_require_grads_hook",
        "_require_grads_hooks",
        "_output_capturing_hooks_installed",
        "warnings_issued",
    ),
    "transformers.PreTrainedTokenizerBase": ("_in_target_context_manager", "cache", "deprecation_warnings"),
}

averaged_parameters: Callable[[object, object], list[Any]] = _EMA.method("_get_parameters")


def swap_patches(average: type) -> tuple[Patch, Patch]:
    """Return the patches for ``copy_to`` and ``restore`` of the moving average in ``torch_ema``."""
    return _EMA.patch("copy_to", of=average), _EMA.patch("restore", of=average)


class PartialStatePatches:
    """The patches for Accelerate's ``PartialState`` that all Hugging Face adapters share."""

    def __init__(self, state: type) -> None:
        self.is_main = [ACCELERATE.patch(name, of=state) for name in ("is_main_process", "is_local_main_process")]
        self.main_first = [
            ACCELERATE.patch(name, of=state) for name in ("main_process_first", "local_main_process_first")
        ]
        self.barrier = ACCELERATE.patch("wait_for_everyone", of=state)


def state_creation_patch(module: object) -> Patch:
    """Return the patch for the constructor of ``PartialState``, given the module ``accelerate.state``."""
    return ACCELERATE.patch("__init__", of=ACCELERATE.get(module, "PartialState"))


def progress_bars() -> list[Any]:
    """Return tqdm's open bars. Muster only tidies the terminal with them, so a missing name is not an error."""
    tqdm = getattr(sys.modules.get("tqdm"), "tqdm", None)
    return list(getattr(tqdm, "_instances", ()))


def has_system_seed(numpy_random: Any) -> bool:
    """Return whether NumPy's global generator still has its initial seed. ``seed()`` discards that sequence."""
    generator = numpy_random.random_sample.__self__
    sequence = getattr(getattr(generator, "_bit_generator", None), "_seed_seq", None)
    if sequence is None or not isinstance(sequence.entropy, int) or sequence.entropy < 1 << 64:
        return False
    # `set_state` keeps the sequence.
    initial = numpy_random.MT19937(sequence).state["state"]["key"]
    return bool((generator.get_state(legacy=False)["state"].get("key") == initial).all())


def has_system_entropy(generator: Any) -> bool:
    """Return whether one of NumPy's generators was created without a seed, which gives it 128 random bits."""
    bit_generator = getattr(generator, "_bit_generator", None)
    entropy = getattr(getattr(bit_generator, "_seed_seq", None), "entropy", None)
    return isinstance(entropy, int) and entropy >= 1 << 64


def wandb_patches(wandb: object) -> tuple[Patch, Patch]:
    """Return the patches for ``init``, and for the ``log`` that is in place until then."""
    return _WANDB.patch("init", of=wandb), _WANDB.patch("log", of=wandb)


def wandb_config_patch(wandb: object) -> Patch:
    """Return the patch for the method that refuses a new value in a run's configuration."""
    return _WANDB.patch("_sanitize", of=_WANDB.get(wandb, "Config"))


def mlflow_patch(module: object, method: str) -> Patch:
    """Return the patch for a method of ``MlflowClient``, given the module ``mlflow.tracking.client``."""
    return _MLFLOW.patch(method, of=_MLFLOW.get(module, "MlflowClient"))


def summary_writer_patch(module: object) -> Patch:
    """Return the patch for the constructor of a module's ``SummaryWriter``."""
    return _TENSORBOARD.patch("__init__", of=_TENSORBOARD.get(module, "SummaryWriter"))


def log_folder_patch(module: object) -> Patch | None:
    """Return the patch for Transformers' default TensorBoard folder, if this version defines it in ``module``."""
    return _TRANSFORMERS.patch("default_logdir", of=module) if hasattr(module, "default_logdir") else None
