"""Compares `muster.lightning.Trainer` with Lightning's own, in one process and without dropout."""

import copy
import os
import sys
from collections import defaultdict
from unittest import mock

import lightning as L
import muster.lightning
import pytest
import torch
import torchmetrics
from lightning.pytorch.callbacks import EarlyStopping, LearningRateMonitor, ModelCheckpoint
from lightning.pytorch.plugins import MixedPrecision
from lightning_case import (
    NUM_TAGS,
    PADDING,
    LightningTest,
    Tagger,
    checkpoint_names,
    collate,
    loader,
    read_log,
    sequences,
    validation_loader,
)
from torch.utils.data import DataLoader, IterableDataset

# The order of float32 sums differs, and momentum carries the differences through about 15 steps.
TOLERANCE = {"atol": 5e-6, "rtol": 5e-6}


class Plateau(Tagger):
    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), 0.3)
        plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, "max", 0.5, patience=0)
        warmup = torch.optim.lr_scheduler.LinearLR(optimizer, 0.2, total_iters=4)
        return [optimizer], [{"scheduler": plateau, "monitor": "val_loss"}, {"scheduler": warmup, "interval": "step"}]


class Stream(IterableDataset):
    def __iter__(self):
        return iter(sequences(47, 0))


class Observer(L.Callback):
    """Records the hooks that run on every rank, with the trainer's counters and their arguments."""

    def __init__(self):
        self.calls = []
        for stage in ("train", "validation"):
            for event in ("start", "epoch_start", "batch_start", "batch_end", "epoch_end", "end"):
                setattr(self, f"on_{stage}_{event}", self._hook(f"{stage}_{event}"))
        self.on_before_optimizer_step = self._hook("optimizer_step", with_arguments=False)

    def _hook(self, name, with_arguments=True):
        def hook(trainer, module, *args):
            counters = trainer.current_epoch, trainer.global_step, trainer.is_last_batch, module.training
            self.calls.append({f"{name} {counters}": list(args) if with_arguments else []})

        return hook


class StockComparison(LightningTest):
    def compare(
        self, module=Tagger, train=loader, validation=validation_loader, callbacks=list, shards=None, **options
    ):
        """Train with both trainers, and require the same weights, logs, counters and checkpoint files."""
        stock, ours = (
            self.fit(module(), train(), validation(), callbacks=callbacks(), **kind, **options)
            for kind in ({"kind": L.Trainer}, {"shards": shards})
        )
        self.assert_close(ours.model.state_dict(), stock.model.state_dict())
        self.assert_close(read_log(ours.default_root_dir), read_log(stock.default_root_dir))
        self.assert_close(ours.callback_metrics, stock.callback_metrics)
        self.assertEqual((ours.global_step, ours.current_epoch), (stock.global_step, stock.current_epoch))
        self.assertEqual(checkpoint_names(ours.default_root_dir), checkpoint_names(stock.default_root_dir))
        return stock, ours

    def assert_close(self, actual, expected):
        torch.testing.assert_close(actual, expected, **TOLERANCE)

    def test_split_batches_of_unequal_lengths_match_without_warnings(self):
        self.compare(max_epochs=3, gradient_clip_val=0.3, callbacks=lambda: [LearningRateMonitor()])
        self.assertEqual(len(self.messages), 1, self.messages)
        self.assertRegex(
            self.messages[0], r"global batch size: 10 .* \d shards? of .*set accumulate_grad_batches=1 x N"
        )

    @pytest.mark.full
    def test_accumulated_batches_stay_whole_and_need_no_denominator(self):
        class Plain(Tagger):
            def training_step(self, batch, batch_idx):
                return super().training_step(batch, batch_idx)["loss"]

        for per_step, shards in [(2, None), (3, 2), (3, 4)]:
            with self.subTest(per_step=per_step, shards=shards):
                self.compare(Plain, accumulate_grad_batches=per_step, shards=shards)
        self.assertEqual([message for message in self.messages if message.startswith("warning")], [])

    @pytest.mark.full
    def test_accumulated_batches_can_be_split_if_samples_count_equally(self):
        class FirstToken(Tagger):
            def training_step(self, batch, batch_idx):
                return super().training_step([part[:, :1] for part in batch], batch_idx)["loss"]

        self.compare(FirstToken, accumulate_grad_batches=2, shards=6)

    @pytest.mark.full
    def test_hooks_see_the_same_order_counters_batches_and_outputs(self):
        for options in [{}, {"accumulate_grad_batches": 2}]:
            with self.subTest(**options):
                trainers = self.compare(callbacks=lambda: [Observer()], num_sanity_val_steps=0, **options)
                expected, actual = (trainer.callbacks[0].calls for trainer in trainers)
                for call in (*expected, *actual):
                    # A number that could be a mean or a total is left out of a split batch's outputs.
                    for argument in next(iter(call.values())):
                        if isinstance(argument, dict):
                            argument.pop("loss_denominator", None)
                self.assert_close(actual, expected)

    @pytest.mark.full
    def test_limits_and_validation_intervals_match(self):
        for options in [
            {"limit_train_batches": 3, "limit_val_batches": 0.5},
            {"max_steps": 7, "max_epochs": -1},
            {"val_check_interval": 2},
            {"val_check_interval": 4, "check_val_every_n_epoch": None, "accumulate_grad_batches": 1},
            {"check_val_every_n_epoch": 2, "max_epochs": 3},
            {"limit_val_batches": 0, "log_every_n_steps": 3},
        ]:
            with self.subTest(**options):
                self.compare(**options)

    def test_options_from_the_environment_apply(self):
        with mock.patch.dict(os.environ, PL_TRAINER_LIMIT_TRAIN_BATCHES="2"):
            self.assertEqual(self.compare()[1].global_step, 4)

    @pytest.mark.full
    def test_plateau_scheduler_and_early_stopping_match(self):
        for options in [{}, {"val_check_interval": 2, "min_epochs": 2}]:
            with self.subTest(**options):
                _, ours = self.compare(
                    Plateau,
                    callbacks=lambda: [EarlyStopping("val_loss", mode="max", patience=2), LearningRateMonitor()],
                    max_epochs=9,
                    **options,
                )
                self.assertLess(ours.current_epoch, 4)

    @pytest.mark.full
    def test_stop_from_any_hook_ends_at_the_same_step(self):
        for hook in ("training_step", "on_train_batch_end", "on_train_epoch_start"):

            def stop(module, *args, hook=hook):
                module.trainer.should_stop |= module.global_step >= 3
                return getattr(Tagger, hook)(module, *args) if hook != "training_step" else module(args[0])[0]

            with self.subTest(hook):
                module = type("Stopping", (Tagger,), {hook: stop, "on_train_epoch_end": lambda _: None})
                self.compare(module, shards=1)

    def test_stop_before_training_changes_no_weight(self):
        class Stopping(Tagger):
            def on_train_start(self):
                self.trainer.should_stop = True

            def on_train_epoch_end(self):
                pass

        ours = self.fit(Stopping(), loader(), validation_loader())
        self.assertEqual(ours.global_step, 0)
        self.assert_close(ours.model.state_dict(), Tagger().state_dict())

    @pytest.mark.full
    def test_checkpoint_callbacks_keep_the_same_files(self):
        def callbacks():
            best = ModelCheckpoint(filename="best", monitor="val_loss", save_top_k=2, save_last="link")
            return [best, ModelCheckpoint(filename="steps/{step}", every_n_train_steps=4, save_top_k=-1)]

        stock, ours = self.compare(callbacks=callbacks, max_epochs=3)
        expected, actual = (torch.load(trainer.checkpoint_callback.best_model_path) for trainer in (stock, ours))
        self.assertEqual(actual["loops"], expected["loops"])
        self.assert_close(actual["optimizer_states"][0]["state"], expected["optimizer_states"][0]["state"])

    @pytest.mark.full
    def test_streams_and_several_validation_loaders_match(self):
        def stream():
            return DataLoader(Stream(), 10, collate_fn=collate)

        self.compare(train=stream, validation=lambda: [validation_loader(), stream()], accumulate_grad_batches=2)
        self.compare(train=stream, limit_train_batches=3)

    def test_logging_with_the_size_of_the_loader_weights_a_short_batch_fully(self):
        class Constant(Tagger):
            def training_step(self, batch, batch_idx):
                self.log("index", float(batch_idx), on_epoch=True, batch_size=10)
                return super().training_step(batch, batch_idx)

        self.compare(Constant)

    def test_prebatched_dataset_keeps_batches_whole(self):
        for per_step in (1, 2):
            self.compare(train=lambda: DataLoader(list(loader()), None), accumulate_grad_batches=per_step)
        self.assertRegex(self.messages[0], "1 of the dataset's own batches .* stay whole, so at most 1 of the ranks")

    @mock.patch.dict(os.environ, MUSTER_MEASURE_SPLIT="0")
    def test_batch_norm_gets_two_samples_from_short_and_small_batches(self):
        class Normalized(Tagger):
            def __init__(self):
                super().__init__()
                self.norm = torch.nn.BatchNorm1d(NUM_TAGS)

            def training_step(self, batch):
                sizes.append(len(batch[0]))
                return self.norm(self.layers(batch[0][:, 0])).square().mean()

            def on_train_epoch_end(self):
                pass

        for count, batch_size, expected in [(23, 16, [2] * 10 + [3]), (5, 5, [2, 3])]:
            sizes = []
            self.fit(Normalized(), loader(count, batch_size), max_epochs=1, shards=8)
            self.assertEqual(sizes, expected)

    @pytest.mark.full
    def test_other_collections_and_metrics_match(self):
        class Collecting(Tagger):
            def __init__(self):
                super().__init__()
                self.correlation = torchmetrics.PearsonCorrCoef()
                self.tags = []
                self.by_length = defaultdict(list)
                self.by_batch = {}

            def training_step(self, batch, batch_idx):
                self.tags.extend(batch[1][:, 0].tolist())
                self.correlation(self.layers(batch[0][:, 0])[:, 0], batch[1][:, 0].float())
                self.log("correlation", self.correlation, on_epoch=True)
                return super().training_step(batch, batch_idx)

            def validation_step(self, batch, batch_idx):
                self.by_length[batch[0].shape[1]].append(batch_idx)
                self.by_batch[self.global_step, batch_idx] = batch[0]

        Collecting.on_validation_epoch_end = lambda _: None
        stock, ours = self.compare(Collecting)
        for name in ("tags", "by_length", "by_batch"):
            self.assert_close(getattr(ours.model, name), getattr(stock.model, name))

    @pytest.mark.full
    def test_test_validate_and_predict_use_the_best_checkpoint(self):
        results = []
        for trainer in self.compare(callbacks=lambda: [ModelCheckpoint(monitor="val_loss", mode="max")]):
            arguments = {"dataloaders": validation_loader(), "ckpt_path": "best"}
            scores = [method(**arguments, verbose=False) for method in (trainer.test, trainer.validate)]
            results.append([scores, trainer.predict(**arguments)])
        self.assert_close(*results)

    def test_mixed_precision_matches_with_whole_batches(self):
        self.compare(precision="bf16-mixed", shards=1)

    @pytest.mark.full
    def test_bfloat16_parameters_stay_close(self):
        stock, ours = (
            self.fit(Tagger(), kind=kind, precision="bf16-true") for kind in (L.Trainer, muster.lightning.Trainer)
        )
        self.assertEqual({parameter.dtype for parameter in ours.model.parameters()}, {torch.bfloat16})
        # Muster keeps float32 master weights, whereas Lightning rounds each of the 10 updates to 8 bits.
        torch.testing.assert_close(ours.model.state_dict(), stock.model.state_dict(), atol=0.03, rtol=0.03)

    def test_gradient_scaler_matches(self):
        stock, ours = (
            self.fit(
                Tagger(),
                gradient_clip_val=0.3,
                plugins=[MixedPrecision("16-mixed", "cpu", torch.GradScaler("cpu"))],
                **kind,
            )
            for kind in ({"kind": L.Trainer}, {"shards": 1})
        )
        self.assert_close(ours.model.state_dict(), stock.model.state_dict())
        self.assertEqual(ours.scaler.state_dict(), stock.scaler.state_dict())

    @pytest.mark.full
    def test_frozen_average_that_on_before_zero_grad_updates_matches(self):
        class SelfDistilled(Tagger):
            def __init__(self):
                super().__init__()
                self.teacher = copy.deepcopy(self.layers).requires_grad_(False)

            def forward(self, batch):
                loss, logits, tags = super().forward(batch)
                return loss + (logits * self.teacher(batch[0])[batch[1] != PADDING]).mean(), logits, tags

            def on_before_zero_grad(self, _):
                for average, weight in zip(self.teacher.parameters(), self.layers.parameters(), strict=True):
                    average.data.lerp_(weight.data, 0.5)

        self.compare(SelfDistilled, gradient_clip_val=0.3)

    @pytest.mark.full
    def test_layer_that_a_hook_unfreezes_matches(self):
        class Gradual(Tagger):
            def __init__(self):
                super().__init__()
                self.layers[0].requires_grad_(False)

            def on_train_epoch_start(self):
                self.layers[0].requires_grad_(self.current_epoch > 0)

        self.compare(Gradual)


@pytest.mark.full
class Resuming(LightningTest):
    def test_ckpt_path_continues_bitwise_identically_from_any_step(self):
        def train(**options):
            return self.fit(Tagger(dropout=0.2), loader(shuffle=True), max_epochs=3, **options)

        every_step = ModelCheckpoint(filename="{step}", every_n_train_steps=1, save_top_k=-1)
        every_epoch = ModelCheckpoint(filename="{epoch}", save_top_k=-1)
        uninterrupted = train(callbacks=[every_step, every_epoch])
        for name in ("step=3", "step=5", "step=15", "epoch=1", "epoch=2"):
            with self.subTest(name):
                resumed = train(ckpt_path=f"{every_step.dirpath}/{name}.ckpt")
                torch.testing.assert_close(resumed.model.state_dict(), uninterrupted.model.state_dict(), atol=0, rtol=0)
                self.assertEqual((resumed.global_step, resumed.current_epoch), (15, 3))

    def test_either_trainer_resumes_the_checkpoint_of_the_other(self):
        expected = self.fit(Tagger(), kind=L.Trainer).model.state_dict()
        for first, second in [(L.Trainer, muster.lightning.Trainer), (muster.lightning.Trainer, L.Trainer)]:
            path = self.fit(Tagger(), kind=first, max_epochs=1).checkpoint_callback.best_model_path
            resumed = self.fit(Tagger(), kind=second, ckpt_path=path)
            torch.testing.assert_close(resumed.model.state_dict(), expected, **TOLERANCE)

    def test_command_line_accepts_the_options_of_both_trainers(self):
        class Data(L.LightningDataModule):
            def train_dataloader(self):
                return loader()

        options = ["--trainer.max_steps=2", "--trainer.shards=2", f"--trainer.default_root_dir={self.folder()}"]
        with mock.patch.object(sys, "argv", ["main.py", "fit", "--trainer.enable_progress_bar=false", *options]):
            cli = muster.lightning.LightningCLI(Tagger, Data, trainer_defaults={"enable_model_summary": False})
        self.assertEqual(cli.trainer.global_step, 2)
        self.assertIn("with 2 shards", self.messages[0])
