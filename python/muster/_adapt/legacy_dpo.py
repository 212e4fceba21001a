"""The adapter for the ``DPOTrainer`` of TRL 0.x, which LLaMA-Factory requires."""

from typing import Any

import trl
from transformers.trainer_utils import TrainOutput

from muster._adapter.refusals import reject
from muster._adapter.run import AdapterRun
from muster.transformers import TrainerMixin, _trl
from muster.transformers._loop import BatchMetricsLoop


class _LegacyDpoLoop(BatchMetricsLoop):
    def _create_run(self, *parts: Any, **options: Any) -> AdapterRun:
        run = super()._create_run(*parts, **options)
        if (reference := self._trainer.ref_model) is not None:
            run.watch_frozen(reference, _trl.freeze_reference(self._trainer))
        return run

    def _settings(self) -> dict[str, Any]:
        own = {name: getattr(self._trainer, name) for name in ("beta", "label_smoothing", "loss_type")}
        return {**super()._settings(), **own}


class LegacyDpoMixin(TrainerMixin):
    """Supports the options with which the trainer keeps nothing but metrics from one batch to the next."""

    _known_classes = (trl.DPOTrainer,)
    _loop_type = _LegacyDpoLoop
    _supports_groups = False

    def _inner_training_loop(self, *args: Any, **kwargs: Any) -> TrainOutput:
        if hasattr(self, "running"):
            reject("DPO with a running baseline (pref_bco_weight, or the loss bco_pair)")
        for name in ("sync_ref_model", "generate_during_eval"):
            if getattr(self.args, name, False):
                reject(f"{name} with TRL {trl.__version__}")
        _trl.declare_rebound_attributes_local(self.model)
        return super()._inner_training_loop(*args, **kwargs)
