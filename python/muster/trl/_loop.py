"""The training loop of TRL's trainers, which adds their reference model, settings and metrics."""

import re
from dataclasses import fields
from typing import TYPE_CHECKING, Any

from transformers import TrainingArguments

from muster._adapter.run import AdapterRun
from muster._host.console import print_line
from muster._loop.step import Step
from muster._scan.exclusions import declare_local
from muster.transformers import _trl
from muster.transformers._checkpoints import Checkpoints
from muster.transformers._loop import BatchMetricsLoop
from muster.transformers._setup import Setup
from muster.trl._reference import ReferenceCheckpoints, has_changing_reference

if TYPE_CHECKING:
    from muster.transformers._trainer import TrainerMixin

# The fields of TRL's configurations that may hold paths or arbitrary objects, or that do not affect the results.
_IGNORED_FIELDS = re.compile(r"^(log_|vllm_|trust_)|_(kwargs|path|num_proc|offloading|to_print)$")


class TrlLoop(BatchMetricsLoop):
    """One call of ``train`` on one of TRL's trainers."""

    _checkpoints_type: type[Checkpoints] = ReferenceCheckpoints

    def __init__(self, trainer: "TrainerMixin", setup: Setup, resume: Any, ignore_keys: list[str] | None) -> None:
        self._reference = getattr(trainer, "ref_model", None)
        _trl.declare_rebound_attributes_local(trainer.model)
        if has_changing_reference(trainer):
            # The run stores this model, so it is not saved a second time as a callback's attribute.
            for callback in trainer.callback_handler.callbacks:
                if keys := [key for key, value in vars(callback).items() if value is self._reference]:
                    declare_local(callback, *keys)
        super().__init__(trainer, setup, resume, ignore_keys)

    def _create_run(self, *parts: Any, **options: Any) -> AdapterRun:
        if self._reference is None:
            return super()._create_run(*parts, **options)
        own = _trl.freeze_reference(self._trainer)
        if has_changing_reference(self._trainer):
            options["unfreeze"] = [*options["unfreeze"], self._reference]
            return super()._create_run(*parts, self._reference, **options)
        run = super()._create_run(*parts, **options)
        run.watch_frozen(self._reference, own)
        return run

    def _settings(self) -> dict[str, Any]:
        configs = [base for base in type(self._args).__mro__ if base.__module__.startswith("trl.")]
        names = {field.name for config in configs for field in fields(config)}
        names -= {field.name for field in fields(TrainingArguments)}
        own = {name: getattr(self._args, name) for name in sorted(names) if not _IGNORED_FIELDS.search(name)}
        return {**super()._settings(), **own}

    def _print_batch_size(self, step: Step) -> None:
        super()._print_batch_size(step)
        batching = self._setup.batching
        if getattr(self._trainer, "calculate_KL", False) and batching.num_batches > 1:
            print_line(
                f"KTO estimates its KL term from each batch of {batching.per_device} samples, as in a single process;"
                " torchrun would average it over the processes"
            )
