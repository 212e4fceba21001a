"""The errors and warnings of `muster.lightning.Trainer` that need no ranks."""

import datetime
import threading
import time

import lightning as L
import torch
from lightning.pytorch import callbacks
from lightning.pytorch.strategies import FSDPStrategy
from lightning_case import LightningTest, Tagger, checkpoint_names, collate, loader, sequences
from torch.utils.data import DataLoader, DistributedSampler


def with_hook(name, action):
    """Return a `Tagger` that calls `action(module, *arguments)` before one of its hooks."""

    def hook(module, *args):
        action(module, *args)
        return getattr(Tagger, name)(module, *args)

    def step(module, batch, batch_idx):
        return hook(module, batch, batch_idx)

    return type("Changed", (Tagger,), {name: step if name in ("training_step", "validation_step") else hook})()


class RejectionTest(LightningTest):
    def assert_refused_before_training(self, pattern, module=None, error=NotImplementedError, **options):
        module = module or Tagger()
        folder = self.folder()
        with self.assertRaisesRegex(error, pattern):
            self.fit(module, default_root_dir=folder, **options)
        torch.testing.assert_close(module.layers.state_dict(), Tagger().layers.state_dict(), atol=0, rtol=0)
        self.assertEqual(checkpoint_names(folder), [])

    def test_unsupported_options_are_rejected_and_suggest_torchrun_mode(self):
        minute = datetime.timedelta(minutes=1)
        for name, options in {
            "strategy='ddp'.*multiply accumulate_grad_batches": {"strategy": "ddp"},
            "strategy='deepspeed_stage_2'": {"strategy": "deepspeed_stage_2"},
            "strategy=FSDPStrategy": {"strategy": FSDPStrategy()},
            "devices=4": {"devices": 4},
            "num_nodes=2": {"num_nodes": 2},
            "sync_batchnorm": {"sync_batchnorm": True},
            "precision='64-true'": {"precision": 64},
            "reload_dataloaders_every_n_epochs": {"reload_dataloaders_every_n_epochs": 1},
            "max_time": {"max_time": minute},
            "train_time_interval": {"callbacks": [callbacks.ModelCheckpoint(train_time_interval=minute)]},
            "StochasticWeightAveraging": {"callbacks": [callbacks.StochasticWeightAveraging(0.1)]},
            "BackboneFinetuning": {"callbacks": [callbacks.BackboneFinetuning()]},
            "a list as the training data": {"train": [loader(), loader()]},
        }.items():
            with self.subTest(name):
                self.assert_refused_before_training(f"{name}.*torchrun", **options)

    def test_callback_of_the_module_is_checked_too(self):
        module = Tagger()
        module.configure_callbacks = lambda: [callbacks.GradientAccumulationScheduler({1: 2})]
        self.assert_refused_before_training("GradientAccumulationScheduler", module)

    def test_manual_optimization_is_refused(self):
        module = Tagger()
        module.automatic_optimization = False
        self.assert_refused_before_training("manual optimization .*Tagger.*muster.Run", module)

    def test_distributed_sampler_is_refused(self):
        rows = sequences(20, 0)
        sharded = DataLoader(rows, 4, sampler=DistributedSampler(rows, 2, 0), collate_fn=collate)
        for stage in ("train", "validation"):
            self.assert_refused_before_training("DistributedSampler.*remove", error=TypeError, **{stage: sharded})

    def test_counter_in_a_step_is_refused(self):
        class Meter:
            def __init__(self):
                self.total = 0

        def count(module, *_):
            module.meter.total += 1

        def count_in_place(module, *_):
            module.seen += 1

        for step in ("training_step", "validation_step"):
            for action, name in [(count, r"meter\['total'\]"), (count_in_place, "seen")]:
                module = with_hook(step, action)
                module.meter = Meter()
                module.seen = torch.zeros(())
                self.assert_refused_before_training(f"{step} changed Changed.{name}", module, RuntimeError)

    def test_output_that_cannot_be_merged_is_refused_unless_batches_stay_whole(self):
        def collect(module, batch, _):
            module.counts.append(batch[0].sum())

        module = with_hook("training_step", collect)
        module.counts = []
        self.assert_refused_before_training("appends to Changed.counts a number that could be", module, RuntimeError)
        self.fit(module, shards=1, max_epochs=1)
        self.assertEqual(module.counts, [batch[0].sum() for batch in loader()])

    def test_step_that_reads_its_own_list_is_reported(self):
        class FirstBatches(Tagger):
            def validation_step(self, batch):
                if len(self.validation_losses) < 2:
                    self.validation_losses.append(1.0)

        self.fit(FirstBatches(), max_epochs=1)
        self.assertIn("validation_step reads FirstBatches.validation_losses", self.messages[1])

    def test_computing_a_metric_in_a_step_is_refused(self):
        module = with_hook("training_step", lambda module, *_: module.mean_loss.compute())
        self.assert_refused_before_training(r"calls Changed.mean_loss.compute\(\)", module, RuntimeError)

    def test_denominator_of_split_accumulated_batches_is_refused(self):
        self.assert_refused_before_training("use 2 shards", error=RuntimeError, accumulate_grad_batches=2, shards=4)

    def test_hook_that_changes_or_skips_the_batch_is_refused(self):
        module = with_hook("on_train_batch_start", lambda _, batch, __: batch[0].fill_(1))
        self.assert_refused_before_training("changing the batch.*on_after_batch_transfer", module)
        module = Tagger()
        module.on_train_batch_start = lambda *_: -1
        self.assert_refused_before_training("returning -1", module)

    def test_state_that_cannot_be_serialized_is_named(self):
        class Locked(L.Callback):
            def state_dict(self):
                return {"lock": threading.Lock()}

        pattern = r"Locked.state_dict\(\)\['lock'\].*cannot be saved"
        self.assert_refused_before_training(pattern, error=TypeError, callbacks=[Locked()])
        module = with_hook("validation_step", lambda module, *_: module.validation_losses.append(range(3)))
        self.assert_refused_before_training("Changed.validation_losses.*cannot be saved", module, TypeError)

    def test_outputs_that_exceed_reserve_bytes_are_rejected(self):
        def collect(module, batch, _):
            module.large.append(torch.zeros(len(batch[0]), 10_000))

        module = with_hook("training_step", collect)
        module.large = []
        with self.assertRaisesRegex(RuntimeError, "pass a larger reserve_bytes"):
            self.fit(module, reserve_bytes=0)


class WarningTest(LightningTest):
    def test_missing_denominator_is_reported_in_lightning_terms(self):
        class Plain(Tagger):
            def training_step(self, batch, batch_idx):
                return super().training_step(batch, batch_idx)["loss"]

        self.fit(Plain(), max_steps=1)
        self.assertRegex(self.messages[0], 'mean over .* return {"loss": loss, "loss_denominator": n}')

    def test_weights_changed_through_data_before_the_step_are_reported(self):
        module = with_hook("on_train_batch_start", lambda module, *_: module.layers[2].bias.data.mul_(0.9))
        self.fit(module, max_steps=1)
        self.assertRegex(self.messages[0], "changed parameters, which would be repeated.*on_train_batch_end")

    def test_step_that_uses_the_logger_directly_is_reported(self):
        class Direct(Tagger):
            def validation_step(self, batch, batch_idx):
                self.logger.log_metrics({"index": batch_idx})
                super().validation_step(batch, batch_idx)

        self.fit(Direct(), max_steps=1)
        self.assertRegex(self.messages[1], "validation_step uses the logger directly.*use self.log")

    def test_dataset_setting_that_cannot_be_saved_is_reported(self):
        class Rows(list):
            transform = None

        rows = Rows(sequences(20, 0))
        module = with_hook("on_train_epoch_start", lambda _: setattr(rows, "transform", lambda row: row))
        self.fit(module, DataLoader(rows, 10, collate_fn=collate))
        self.assertRegex(self.messages[1], "Rows.transform has changed to a value that cannot be saved")

    def test_attribute_that_cannot_be_saved_is_reported_once(self):
        class Timing(L.Callback):
            def on_train_epoch_start(self, *_):
                self.began = time.monotonic()
                self.lock = threading.Lock()

        self.fit(Tagger(), callbacks=[Timing()])
        self.assertEqual(len(self.messages), 2, self.messages)
        self.assertRegex(self.messages[1], r'Timing.lock .* cannot be saved.*muster_local = \["lock"\] in Timing')

    def test_step_may_change_timers_and_local_attributes(self):
        def measure(module, batch, _):
            module.t0 = time.time()
            module.width = batch[0].shape[1]

        module = with_hook("training_step", measure)
        module.muster_local = ["width"]
        self.fit(module, max_steps=2)
        self.assertEqual(len(self.messages), 1, self.messages)
