"""The behaviour that all trainers of this package share."""

from functools import partial
from typing import Any

import torch
from transformers.trainer_utils import EvalLoopOutput, TrainOutput

from muster import transformers
from muster._adapter.overrides import overriding
from muster.sentence_transformers._evaluation import run_evaluator
from muster.sentence_transformers._loop import EncoderLoop
from muster.sentence_transformers._losses import Losses, take_components
from muster.sentence_transformers._model_card import ModelCard
from muster.transformers._checkpoints import PROGRESS_FILE


class TrainerMixin(transformers.TrainerMixin):
    """Makes a subclass of one of Sentence Transformers' trainers fault tolerant. List it before that class."""

    _loop_type = EncoderLoop
    _model_card: ModelCard
    _keeps_batches_whole = True
    _supports_groups = False
    # Whether this rank is evaluating on behalf of all ranks.
    _evaluates_alone = False

    def evaluation_loop(self, *args: Any, **kwargs: Any) -> EvalLoopOutput:
        """Evaluate, as the original trainer does. Only one rank writes the evaluator's files."""
        folder = self.args.output_dir if self._evaluates_alone or self.is_world_process_zero() else None
        evaluator = None if self.evaluator is None else partial(run_evaluator, self.evaluator, folder)
        with overriding(self, evaluator=evaluator):
            output = super().evaluation_loop(*args, **kwargs)
        if self._evaluates_alone:
            prefix = kwargs.get("metric_key_prefix", "eval")
            output.metrics.update({f"{prefix}_{key}": float(mean) for key, mean in take_components(self, "eval")})
        return output

    def _inner_training_loop(self, *args: Any, **kwargs: Any) -> TrainOutput:
        self._losses = Losses(self.loss, self.model)
        self._losses.check()
        # Validation sets are shuffled too, by default with the global seed, which changes in every step of a run.
        config = self.accelerator.dataloader_config
        seed = torch.initial_seed() if config.data_seed is None else config.data_seed
        try:
            with overriding(config, data_seed=seed):
                return super()._inner_training_loop(*args, **kwargs)
        finally:
            self._losses.freeze_guides(False)

    def _checkpoint_push_skip_names(self, checkpoint_folder: str) -> set[str]:
        return {*super()._checkpoint_push_skip_names(checkpoint_folder), PROGRESS_FILE}
