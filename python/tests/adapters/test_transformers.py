"""Compares `muster.transformers` in a plain process with the stock trainers."""

import re
import shutil

import pytest
from transformers_case import TransformersTest, checkpoints

# A single batch per step, twice the script's default size. The adapter splits it into micro-batches.
ONE_BATCH = {"per_device_train_batch_size": 8, "gradient_accumulation_steps": 1}
BEST = {"load_best_model_at_end": True, "greater_is_better": True, "metric_for_best_model": "loss"}


class StockTest(TransformersTest):
    def compare(self, stock_args=None, ignore=(), weight_tolerance=1e-4, **settings):
        """Check that the adapter's log and weights equal the stock trainer's, and return both results."""
        actual = self.train(**settings)
        args = {**settings.get("args", {}), **(stock_args or {})}
        stock = self.train(**{**settings, "stock": True, "args": args, "trainer": {}})
        self.assertEqual([sorted(entry) for entry in actual.history], [sorted(entry) for entry in stock.history])
        for entry, expected in zip(actual.history, stock.history, strict=True):
            # The stock FLOP count includes padding, and smaller micro-batches have less padding.
            for name in entry.keys() - {"total_flos", *ignore}:
                # Transformers 4 rounds the loss to four decimals.
                self.assertAlmostEqual(
                    entry[name], expected[name], delta=1e-4 * max(1, abs(entry[name])), msg=f"{name} in {entry}"
                )
        # Adam turns rounding errors in gradients near zero into steps, of up to 1 % of the learning rate here.
        self.assertLess(max(abs(a - b) for a, b in zip(actual.weights, stock.weights, strict=True)), weight_tolerance)
        self.assertEqual(checkpoints(actual.folder), checkpoints(stock.folder))
        return actual, stock

    def test_language_model_matches_with_accumulation_and_unequal_lengths(self):
        actual, stock = self.compare(callbacks=["Events"], args={"include_num_input_tokens_seen": "non_padding"})
        self.assertEqual(actual.events, stock.events)
        self.assertAlmostEqual(actual.final["eval_loss"], stock.final["eval_loss"], 4)
        self.assertNotIn("warning:", actual.output)
        files = [
            {str(path.relative_to(result.folder)) for path in result.folder.rglob("*")} for result in (actual, stock)
        ]
        self.assertEqual({name for name in files[0] if not name.endswith("muster_state.bin")}, files[1])

    @pytest.mark.full
    def test_single_batch_is_split_into_shards(self):
        actual, _ = self.compare(args=ONE_BATCH)
        self.assertIn("global batch size 8 for any number of ranks, in 4 shards of 2", actual.output)

    @pytest.mark.full
    def test_global_batch_size_replaces_accumulation(self):
        actual, _ = self.compare(trainer={"global_batch_size": 12}, stock_args={"gradient_accumulation_steps": 3})
        self.assertIn("global batch size 12 for any number of ranks, in 3 shards of 4", actual.output)
        self.assert_identical(self.train(variables={"MUSTER_GLOBAL_BATCH_SIZE": "12"}), actual)

    def test_large_shard_is_split_into_micro_batches(self):
        self.compare(trainer={"shards": 1})

    @pytest.mark.full
    def test_lora_matches_and_loads_the_best_adapter(self):
        actual, stock = self.compare(model="lora", args={**BEST, "save_total_limit": 1})
        self.assertEqual((actual.best, checkpoints(actual.folder)), (stock.best, [4]))

    @pytest.mark.full
    def test_classifier_matches(self):
        for args in ({}, ONE_BATCH):
            self.compare(model="bert", args=args)

    @pytest.mark.full
    def test_translation_with_generation_matches(self):
        for settings in (
            {},
            {"args": ONE_BATCH},
            {"args": {"gradient_accumulation_steps": 3}, "trainer": {"shards": 2}},
        ):
            with self.subTest(**settings):
                actual, _ = self.compare(model="t5", **settings)
                self.assertNotIn("warning:", actual.output)

    @pytest.mark.full
    def test_class_weights_match_unless_a_warning_names_the_shards(self):
        weighted = {"model": "bert", "variations": ["class weights"]}
        self.assertNotIn("warning:", self.compare(**weighted)[0].output)
        self.assertIn("stay whole", self.compare(args=ONE_BATCH, **weighted)[0].output)
        self.assertIn("start over with shards=1", self.train(args=ONE_BATCH, trainer={"shards": 4}, **weighted).output)
        self.compare(args=ONE_BATCH, trainer={"shards": 1}, **weighted)

    def test_stream_keeps_the_batches_of_a_short_step_whole(self):
        self.compare(model="bert", variations=["stream", "class weights"], args={"max_steps": 8, "eval_strategy": "no"})

    @pytest.mark.full
    def test_label_smoothing_matches(self):
        actual, _ = self.compare(model="bert", args={**ONE_BATCH, "label_smoothing_factor": 0.1})
        self.assertNotIn("warning:", actual.output)

    @pytest.mark.full
    def test_callbacks_freeze_and_unfreeze_layers(self):
        # Adam's first step for a layer magnifies the rounding error of a gradient near zero.
        self.compare(callbacks=["Freezes", "Unfreezes"], args={"optim": "sgd", "learning_rate": 0.3})
        self.compare(callbacks=["Unfreezes"], variations=["frozen", "declared"])

    def test_second_call_of_train_matches(self):
        actual, _ = self.compare(variations=["twice"], args={"max_steps": 4})
        self.assertNotIn("warning:", actual.output)

    def test_sft_trainer_matches(self):
        actual, stock = self.compare(model="sft", args=ONE_BATCH, ignore=["mean_token_accuracy"])
        self.assertNotIn("warning:", actual.output)
        for entry, expected in zip(actual.history, stock.history, strict=True):
            # The weight of a micro-batch includes the first token of each sequence, which is not predicted.
            self.assertAlmostEqual(entry.get("mean_token_accuracy"), expected.get("mean_token_accuracy"), delta=0.02)

    @pytest.mark.full
    def test_epoch_strategies_and_early_stopping_match(self):
        by_epoch = {f"{name}_strategy": "epoch" for name in ("logging", "eval", "save")}
        args = {**by_epoch, **BEST, "num_train_epochs": 6, "save_total_limit": 2}
        actual, stock = self.compare(args=args, callbacks=["Events", "EarlyStopping"])
        self.assertEqual((actual.step, actual.events, actual.best), (28, stock.events, stock.best))

    def test_stop_in_the_middle_of_an_epoch_matches(self):
        args = {**BEST, "eval_steps": 1, "logging_strategy": "epoch"}
        actual, stock = self.compare(args=args, callbacks=["Events", "EarlyStopping"])
        self.assertEqual((actual.step, actual.events), (4, stock.events))

    def test_plateau_scheduler_and_evaluation_on_start_match(self):
        plateau = {"lr_scheduler_type": "reduce_lr_on_plateau", "lr_scheduler_kwargs": {"mode": "max", "patience": 0}}
        actual, _ = self.compare(args={**plateau, "eval_on_start": True})
        self.assertLess(actual.history[-3]["learning_rate"], 1e-2)

    @pytest.mark.full
    def test_other_optimizers_and_activation_checkpointing_match(self):
        args = {"gradient_checkpointing": True, "learning_rate": 1e-3, "max_steps": 4}
        for optimizer in ("adamw_torch", "adagrad", "rmsprop", "sgd"):
            with self.subTest(optimizer):
                self.compare(args={**args, "optim": optimizer})
        # With its epsilon of 1e-30, Adafactor takes full steps for the bias of the keys, whose gradient is only noise.
        self.compare(args={**args, "optim": "adafactor"}, weight_tolerance=8e-3)

    def test_stream_matches(self):
        actual, _ = self.compare(variations=["stream"], args={"max_steps": 6}, ignore=["eval_loss"])
        self.assertIn("runs on a single rank, because the validation set is an IterableDataset", actual.output)

    def test_each_validation_set_has_its_metrics(self):
        actual = self.train(variations=["two validation sets"], args={"max_steps": 4})
        for name in ("eval_a_loss", "eval_b_loss", "eval_a_checksum", "eval_b_checksum"):
            self.assertAlmostEqual(actual.history[-2][name], actual.final[name], 5)

    def test_overridden_evaluate_is_used(self):
        actual = self.train(variations=["own evaluate"], args={"max_steps": 4})
        self.assertEqual(actual.history[-2], {**self.train(args={"max_steps": 4}).history[-2], "eval_own": 1.0})

    def test_checkpoint_is_pushed_from_its_final_directory(self):
        output = self.train(variations=["pushes"], args={"max_steps": 4}).output
        self.assertEqual(re.findall("PUSH.*", output), ["PUSH out/checkpoint-4 True"])

    def test_scaler_skips_overflowing_updates(self):
        actual = self.train(variations=["scaler"], args={"lr_scheduler_type": "constant_with_warmup"})
        rates = [entry["learning_rate"] for entry in actual.history if "loss" in entry]
        self.assertEqual(rates[:2], [0, 0])
        self.assertLess(actual.history[-3]["loss"], actual.history[0]["loss"] - 0.1)

    @pytest.mark.full
    def test_bf16_loss_is_close_to_float32(self):
        expected = self.train().final["eval_loss"]
        for settings in ({"args": {"bf16": True}}, {"variations": ["bf16 weights"]}):
            # bfloat16 has less than three decimal digits.
            self.assertAlmostEqual(self.train(**settings).final["eval_loss"], expected, delta=0.05)


class ResumeTest(TransformersTest):
    def resume(self, first, step, **settings):
        return self.train(train={"resume_from_checkpoint": str(first.folder / f"out/checkpoint-{step}")}, **settings)

    @pytest.mark.full
    def test_resumed_run_is_identical_to_an_uninterrupted_one(self):
        stream = {"variations": ["stream"], "args": {"max_steps": 12}}
        stopping = {"callbacks": ["EarlyStopping"], "args": {"metric_for_best_model": "loss", "eval_steps": 3}}
        for settings in ({"args": {"logging_steps": 3}}, {"model": "lora"}, {"model": "sft"}, stream, stopping):
            with self.subTest(**settings):
                uninterrupted = self.train(dropout=0.1, **settings)
                self.assert_identical(self.resume(uninterrupted, 8, dropout=0.1, **settings), uninterrupted)

    @pytest.mark.full
    def test_checkpoints_are_interchangeable_with_the_stock_trainer(self):
        actual = self.train()
        stock = self.train(stock=True)
        # Transformers 4 does not restore its own sample order within a later epoch.
        for resumed in (self.resume(stock, 8), self.resume(actual, 4, stock=True)):
            self.assertEqual(len(resumed.history), len(stock.history))
            self.assertLess(max(abs(a - b) for a, b in zip(resumed.weights, stock.weights, strict=True)), 1e-4)

    def test_resume_from_checkpoint_true_selects_the_last_checkpoint(self):
        uninterrupted = self.train()
        self.assert_identical(self.train(uninterrupted.folder, train={"resume_from_checkpoint": True}), uninterrupted)
        shutil.rmtree(uninterrupted.folder / "out/checkpoint-14")
        resumed = self.train(uninterrupted.folder, train={"resume_from_checkpoint": True})
        self.assertIn("resuming from out/checkpoint-12 at step 12", resumed.output)
        self.assert_identical(resumed, uninterrupted)
