"""The trainers that learn from a fixed dataset."""

from typing import Any

import trl
from transformers.trainer_utils import TrainOutput

from muster._adapter.refusals import reject
from muster.transformers import TrainerMixin
from muster.transformers._loop import Loop
from muster.trl import _internals as internals
from muster.trl._loop import TrlLoop
from muster.trl._reference import precomputing


class TrlMixin(TrainerMixin):
    """The base of all trainers in this package."""

    _loop_type: type[Loop] = TrlLoop
    # Measuring a split would miss KTO's KL term, which is zero while the policy equals its reference. Metrics such as
    # `min_reward` also need whole batches.
    _keeps_batches_whole = True
    _supports_groups = False

    def _inner_training_loop(self, *args: Any, **kwargs: Any) -> TrainOutput:
        # Its `on_train_begin` cannot be repeated, as it is when a rank becomes the first.
        if any(isinstance(callback, trl.BEMACallback) for callback in self.callback_handler.callbacks):
            reject("BEMACallback", "muster.trl")
        return super()._inner_training_loop(*args, **kwargs)


class _PrecomputingMixin(TrlMixin):
    def _inner_training_loop(self, *args: Any, **kwargs: Any) -> TrainOutput:
        if self.args.precompute_ref_log_probs:
            internals.verify_precomputing(self._known_classes[0])
        return super()._inner_training_loop(*args, **kwargs)

    def _precompute_ref_logps(self, dataset: Any, name: str, batch_size: int) -> Any:
        with precomputing(self, dataset, batch_size) as keyed:
            return super()._precompute_ref_logps(keyed, name, batch_size)


class SFTTrainer(TrlMixin, trl.SFTTrainer):
    """A fault-tolerant ``trl.SFTTrainer``, with the arguments of :class:`muster.transformers.TrainerMixin`."""

    _known_classes = (trl.SFTTrainer,)
    _keeps_batches_whole = False
    _supports_groups = True


class DPOTrainer(_PrecomputingMixin, trl.DPOTrainer):
    """A fault-tolerant ``trl.DPOTrainer``, with the arguments of :class:`muster.transformers.TrainerMixin`."""

    _known_classes = (trl.DPOTrainer,)


class KTOTrainer(_PrecomputingMixin, trl.KTOTrainer):
    """A fault-tolerant ``trl.KTOTrainer``, with the arguments of :class:`muster.transformers.TrainerMixin`."""

    _known_classes = (trl.KTOTrainer,)


class RewardTrainer(TrlMixin, trl.RewardTrainer):
    """A fault-tolerant ``trl.RewardTrainer``, with the arguments of :class:`muster.transformers.TrainerMixin`."""

    _known_classes = (trl.RewardTrainer,)
