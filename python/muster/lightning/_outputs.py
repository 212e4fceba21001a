"""Loggers and the progress bar. Only rank 0 writes to them; if it fails, another rank takes over."""

import csv
from functools import partial

from lightning.pytorch import Trainer
from lightning.pytorch.loggers import CSVLogger, TensorBoardLogger
from lightning.pytorch.loggers.csv_logs import ExperimentWriter
from lightning.pytorch.utilities import rank_zero_only

from muster._plan import launch_plan
from muster.lightning import _internals as internals
from muster.lightning._record import JobRecord


def adopt_initial_rank() -> None:
    """Make ``rank_zero_only`` use Muster's rank 0, rather than the job scheduler's environment variables."""
    if launch_plan().is_on_rank:
        rank_zero_only.rank = 0 if launch_plan().is_first else 1


class _AppendingWriter(ExperimentWriter):
    """A CSV writer that appends to an earlier process's file. Lightning's writer would delete that file."""

    def _check_log_dir_exists(self) -> None:
        """Keep an existing file."""

    def save(self) -> None:
        # If the job has a new folder, the earlier file is copied there after this writer was created.
        filesystem = internals.writer_filesystem(self)
        if self.metrics and filesystem.isfile(self.metrics_file_path):
            with filesystem.open(self.metrics_file_path, "r", newline="") as file:
                self.metrics_keys = next(csv.reader(file), [])
            if not self.metrics_keys:
                filesystem.rm_file(self.metrics_file_path)
        super().save()


class Outputs:
    """The loggers and the progress bar of a trainer."""

    def __init__(self, trainer: Trainer, record: JobRecord) -> None:
        self._trainer = trainer
        self._record = record
        bar = trainer.progress_bar_callback
        self._has_bar = bar is not None and getattr(bar, "is_enabled", True)

    def choose_folders(self) -> None:
        """Give every process of the run the same log directories, and append to the logs in them."""
        if not launch_plan().is_on_rank:
            return
        for number, logger in enumerate(self._trainer.loggers):
            if isinstance(logger, CSVLogger | TensorBoardLogger):
                self._share_folder(logger, number)
                version = self._record.get_or_choose(f"version {number}", partial(getattr, logger, "version"))
                if internals.logger_version(logger) != version:
                    internals.logger_version.set(logger, version)
                    internals.logger_writer.set(logger, None)
        # A job that resumes in a new folder has a new record, but may get a copy of its earlier log.
        if self._trainer.is_global_zero and (not self._record.claim("first rank") or launch_plan().has_checkpoint):
            self._append_to_log_files()

    def set_first(self, is_first: bool, is_in_epoch: bool, is_validating: bool) -> None:
        """Start or stop writing output when this process gains or loses the rank 0 role."""
        trainer = self._trainer
        bar = self._trainer.progress_bar_callback
        if is_first == trainer.is_global_zero:
            return
        trainer.strategy.set_first(is_first)
        if not is_first:
            if bar:
                bar.disable()
            return
        self._append_to_log_files()
        if getattr(trainer, "enable_autolog_hparams", True):
            internals.log_hyperparameters(trainer)
        if bar and self._has_bar:
            bar.enable()
            bar.on_train_start(trainer, trainer.lightning_module)
            if is_in_epoch:
                bar.on_train_epoch_start(trainer, trainer.lightning_module)
            if is_validating:
                bar.on_validation_start(trainer, trainer.lightning_module)

    def flush(self) -> None:
        """Write the rows that callbacks have given a ``CSVLogger``. It would keep them until the trainer next logs."""
        if launch_plan().is_on_rank and self._trainer.is_global_zero:
            for logger in self._trainer.loggers:
                writer = internals.logger_writer(logger) if isinstance(logger, CSVLogger) else None
                if isinstance(writer, ExperimentWriter):
                    writer.save()

    def _share_folder(self, logger: CSVLogger | TensorBoardLogger, number: int) -> None:
        own = str(logger.save_dir)
        folder = self._record.shared_folder(f"logger {number}", own)
        name = self._record.get_or_choose(f"name {number}", lambda: str(logger.name), is_kept=False)
        if (folder, name) != (own, logger.name):
            internals.move_logger(logger, folder, name)

    def _append_to_log_files(self) -> None:
        for logger in self._trainer.loggers:
            if isinstance(logger, CSVLogger):
                internals.verify_csv_writer()
                internals.logger_writer.set(logger, _AppendingWriter(logger.log_dir))
        for callback in self._trainer.callbacks:
            # LightningCLI refuses to replace the configuration file that an earlier process has written.
            if any(base.__name__ == "SaveConfigCallback" for base in type(callback).__mro__):
                callback.overwrite = True
