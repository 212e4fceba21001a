"""Overrides and patches of Lightning's methods take effect or are refused, and its stock classes cause a warning."""

import functools
import inspect
import sys
from operator import attrgetter
from unittest import mock

import lightning as L
import muster.lightning
from lightning.pytorch.loops import _FitLoop, _TrainingEpochLoop
from lightning.pytorch.plugins import Precision
from lightning_case import LightningTest, Tagger, loader, validation_loader
from muster.lightning._internals import skipped_methods

EPOCH_LOOP = "fit_loop.epoch_loop"
LOOPS = ["fit_loop", EPOCH_LOOP, f"{EPOCH_LOOP}.val_loop", f"{EPOCH_LOOP}.automatic_optimization"]


def parts_of(trainer):
    return [trainer, *attrgetter("strategy", "precision_plugin", *LOOPS)(trainer)]


def wrapped(method):
    return functools.wraps(method)(lambda *args, **kwargs: method(*args, **kwargs))


class ReplacementTest(LightningTest):
    def called_methods(self, trainer):
        """Train, and return the names of Lightning's methods that ran on each part of the trainer."""
        calls = {id(part): set() for part in parts_of(trainer)}

        def record(frame, event, _):
            if event == "call" and frame.f_globals.get("__name__", "").startswith("lightning."):
                calls.get(id(frame.f_locals.get("self")), set()).add(frame.f_code.co_name)

        sys.setprofile(record)
        try:
            trainer.fit(Tagger(), loader(20), validation_loader(4))
        finally:
            sys.setprofile(None)
        return calls.values()

    def test_every_method_that_only_the_stock_trainer_calls_is_declared(self):
        stock = self.called_methods(self.trainer(L.Trainer, num_sanity_val_steps=0))
        trainer = self.trainer(num_sanity_val_steps=0)
        for part, theirs, ours in zip(parts_of(trainer), stock, self.called_methods(trainer), strict=True):
            skipped = {name for name in theirs - ours if inspect.isfunction(getattr(type(part), name, None))}
            declared = {name for owner, names in skipped_methods(trainer) if owner is part for name in names}
            # `EarlyStopping` calls this one under both trainers.
            self.assertEqual(skipped - declared - {"reduce_boolean_decision"}, set(), part)

    def test_patch_of_a_class_is_refused(self):
        for owner, name in [(L.Trainer, "save_checkpoint"), (_FitLoop, "run"), (Precision, "post_backward")]:
            refusal = self.assertRaisesRegex(NotImplementedError, rf"{owner.__name__}.{name} \(from {__name__}\)")
            with mock.patch.object(owner, name, wrapped(getattr(owner, name))), refusal:
                self.fit(Tagger())

    def test_patch_by_a_hook_is_refused(self):
        class Patching(Tagger):
            def on_train_start(self):
                self.trainer.strategy.backward = wrapped(self.trainer.strategy.backward)

        with self.assertRaisesRegex(NotImplementedError, "Strategy.backward"):
            self.fit(Patching())

    def test_replaced_loop_is_refused(self):
        class Epochs(_TrainingEpochLoop):
            def advance(self, fetcher):
                super().advance(fetcher)

        trainer = self.trainer()
        trainer.fit_loop.epoch_loop = Epochs(trainer)
        with self.assertRaisesRegex(NotImplementedError, "Epochs.advance"):
            trainer.fit(Tagger(), loader())
        trainer.fit_loop = _FitLoop(trainer, max_epochs=1)
        with self.assertRaisesRegex(NotImplementedError, "replacing trainer.fit_loop"):
            trainer.fit(Tagger(), loader())

    def test_other_overrides_take_effect(self):
        calls = set()

        class Saving(muster.lightning.Trainer):
            def save_checkpoint(self, *args):
                calls.add("save")

        class Epochs(_TrainingEpochLoop):
            def update_lr_schedulers(self, *args, **kwargs):
                calls.add("schedule")

        trainer = self.trainer(Saving, max_epochs=1)
        trainer.fit_loop.epoch_loop = Epochs(trainer)
        trainer.fit(Tagger(), loader(10))
        self.assertEqual(calls, {"save", "schedule"})


class StockClassTest(LightningTest):
    def setUp(self):
        super().setUp()
        # Other tests use the stock trainer as their reference, and count the warnings.
        self.enterContext(mock.patch.object(L.Trainer, "fit", L.Trainer.fit))
        self.enterContext(mock.patch.object(L.Fabric, "__init__", L.Fabric.__init__))
        self.addCleanup(muster.lightning._stock._watch_stock_classes.cache_clear)

    def test_fabric_warns(self):
        muster.lightning.Fabric(accelerator="cpu")
        self.assertRegex(self.messages[0], "Fabric .* not fault tolerant")

    def test_subpackage_warns_only_if_its_trainers_are_used(self):
        self.fit(Tagger(), max_steps=1, callbacks=muster.lightning.pytorch.callbacks.ModelCheckpoint())
        self.assertNotIn("not fault tolerant", str(self.messages))
        self.fit(Tagger(), max_steps=1, kind=muster.lightning.pytorch.Trainer)
        self.assertRegex(self.messages[-1], "lightning.pytorch.Trainer .* not fault tolerant")
        muster.lightning.fabric.Fabric(accelerator="cpu")
        self.assertRegex(self.messages[-1], "Fabric .* not fault tolerant")
