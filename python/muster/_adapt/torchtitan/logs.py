"""Makes torchtitan's logs describe the whole job. Only the first group writes to its trackers."""

from typing import Any

import torch
from torchtitan.distributed.utils import dist_max_tensor

import muster
from muster._adapt.torchtitan.compute import Computed


class Logs:
    """Corrects the values that a group would log for itself, and repeats the entries that a failure may have lost."""

    def __init__(self, run: muster.Run, trainer: Any, stock_config: Any, num_shards: int) -> None:
        self._run = run
        self._engine = trainer.engine
        self._processor = trainer.metrics_processor
        self._stock_config = stock_config
        self._num_shards = num_shards
        self._max_loss = torch.zeros(())
        # The arguments of a validation of the current step that another group has had to log.
        self._unconfirmed_validation: dict[str, Any] | None = None
        self._log_async = self._processor.log_async
        self._processor.log_async = self._log_step

    def record(self, computed: Computed, num_tokens: int, reading_s: float) -> None:
        """Account for a step's work. The stock loop has counted ``num_tokens``, which are those of one slice."""
        self._processor.ntokens_since_last_log += (computed.num_slices - 1) * num_tokens
        self._processor.data_loading_times[-1] += reading_s
        self._max_loss = computed.max_loss
        self._unconfirmed_validation = None

    def log_validation(self, **arguments: Any) -> None:
        self._processor.log_validation(**arguments)
        self._unconfirmed_validation = None if self._run.in_first_group else arguments

    def take_over(self) -> None:
        """Open the trackers, when this group becomes the first."""
        config = self._stock_config
        if config.metrics.loggers and not self._processor.loggers:
            # The stock constructor decides which ranks log, and where.
            self._processor.loggers = config.metrics.build(
                parallelism_context=self._engine.parallelism_context,
                device_memory_monitor=self._engine.device_memory_monitor,
                dump_folder=config.dump_folder,
                pp_schedule=config.parallelism.pipeline_parallel_schedule,
                config_dict=config.to_dict(),
            ).loggers
        self._processor.flush()
        if self._unconfirmed_validation:
            self.log_validation(**self._unconfirmed_validation)

    def _log_step(
        self, step: int, mean_loss: Any, _: Any, grad_norm: Any, extra_metrics: dict[str, Any], **options: Any
    ) -> None:
        max_loss = self._max_loss
        if mesh := self._engine.parallelism_context.get_optional_mesh("loss"):
            max_loss = dist_max_tensor(max_loss, mesh)
        extra_metrics["n_tokens_seen"] = extra_metrics["n_tokens_seen"] * self._num_shards
        self._log_async(step, mean_loss, max_loss, grad_norm, extra_metrics, **options)
        # The other groups keep the entry through the next inner loop, in case they replace the first one.
        if self._run.in_first_group:
            self._processor.flush()
