"""Overrides and patches of the stock trainer's methods take effect, or are named."""

import functools
import inspect
import sys
from unittest import mock

import torch
import transformers
from muster.transformers import Trainer, _internals
from transformers_case import TransformersTest

# The stock loop uses these for its speed metrics and banner, for searches, and for tensor parallelism.
BOOKKEEPING = {
    "num_examples",
    "get_total_train_batch_size",
    "_report_to_hp_search",
    "_has_mixed_mesh_grads",
    "get_tp_size",
}
# Transformers 4 calls these even without a checkpoint, and the adapter only with one.
LOADING = {"_load_optimizer_and_scheduler", "_load_scaler"}


def clip_by_value(parameters, *_, **__):
    torch.nn.utils.clip_grad_value_(list(parameters), 1e-3)
    return torch.ones(())


class Doubling(torch.nn.Module):
    def __init__(self, model):
        super().__init__()
        self.model = model

    def forward(self, **inputs):
        return {"loss": 2 * self.model(**inputs).loss}


class ReplacementTest(TransformersTest):
    def trainer(self, cls=Trainer, **changes):
        torch.manual_seed(0)
        sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1}
        model = transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=16, **sizes))
        rows = [{"input_ids": row, "labels": row} for row in torch.randint(16, (8, 6))]
        settings = {"max_steps": 2, "per_device_train_batch_size": 2, "gradient_accumulation_steps": 2, "optim": "sgd"}
        settings |= {"learning_rate": 0.5, "eval_strategy": "epoch", "save_strategy": "epoch", **changes}
        args = transformers.TrainingArguments(str(self.folder()), use_cpu=True, report_to="none", **settings)
        return cls(model, args, train_dataset=rows, eval_dataset=rows)

    def assert_matches_stock(self, change):
        results = []
        for cls in (Trainer, transformers.Trainer):
            trainer = self.trainer(cls, max_grad_norm=10)
            change(trainer)
            trainer.train()
            results.append([trainer.model.state_dict(), trainer.state.log_history[0]["eval_loss"]])
        # Only the order of sums differs.
        torch.testing.assert_close(*results, atol=1e-6, rtol=1e-6)

    def test_replaced_clipping_is_used(self):
        self.assert_matches_stock(lambda trainer: vars(trainer.accelerator).update(clip_grad_norm_=clip_by_value))
        own = {"_clip_grad_norm": lambda model: clip_by_value(model.parameters())}
        self.assert_matches_stock(lambda trainer: vars(trainer).update(own))
        with mock.patch("torch.nn.utils.clip_grad_norm_", clip_by_value):
            self.assert_matches_stock(lambda _: None)

    def test_wrapped_model_is_trained_and_evaluated(self):
        self.assert_matches_stock(lambda trainer: vars(trainer).update(_wrap_model=lambda model, **_: Doubling(model)))

    def test_patched_loop_is_refused_whatever_module_it_claims(self):
        stock = transformers.Trainer._inner_training_loop
        disguised = functools.wraps(stock)(lambda *args, **kwargs: stock(*args, **kwargs))
        generated = eval("lambda self: None", vars(sys.modules["transformers.trainer"]))
        trainer = self.trainer()
        for owner in (transformers.Trainer, trainer):
            for method in (disguised, generated, functools.partial(disguised)):
                refusal = self.assertRaisesRegex(ValueError, "replacing Trainer._inner_training_loop")
                with mock.patch.object(owner, "_inner_training_loop", method), refusal:
                    trainer.train()

    def test_unused_method_is_named(self):
        trainer = self.trainer()
        trainer._load_rng_state = lambda _: None
        with self.assertLogs("muster") as logs:
            trainer.train()
        self.assertRegex(logs.output[0], "_load_rng_state .* has no effect")

    def test_replaced_rotation_is_refused_if_checkpoints_would_be_deleted(self):
        trainer = self.trainer()
        trainer._rotate_checkpoints = lambda **_: None
        trainer.args.save_total_limit = 1
        # Only Transformers 4 has this method.
        with (
            mock.patch.object(transformers.Trainer, "_rotate_checkpoints", create=True),
            self.assertRaisesRegex(RuntimeError, "_rotate_checkpoints .* has no effect.*ignored-rotation"),
        ):
            trainer.train()
        if not hasattr(transformers.Trainer, "_rotate_checkpoints"):
            with self.assertLogs("muster") as logs:
                trainer.train()
            self.assertRegex(logs.output[0], "_rotate_checkpoints .* has no effect")

    def test_every_method_that_only_the_stock_trainer_calls_is_declared(self):
        def called_methods(trainer):
            names = set()

            def record(frame, event, _):
                if event == "call" and frame.f_globals.get("__name__") == "transformers.trainer":
                    names.add(frame.f_code.co_name)

            sys.setprofile(record)
            try:
                trainer.train()
            finally:
                sys.setprofile(None)
            return {name for name in names if inspect.isfunction(getattr(transformers.Trainer, name, None))}

        skipped = called_methods(self.trainer(transformers.Trainer)) - called_methods(self.trainer())
        declared = {name for key, names in vars(_internals).items() if key.endswith("_METHODS") for name in names}
        self.assertIn("_maybe_log_save_evaluate", skipped)
        self.assertEqual(skipped - declared - BOOKKEEPING - LOADING, set())

    def test_printer_cannot_change_the_best_metric(self):
        class Rounding(transformers.PrinterCallback):
            def on_log(self, args, state, control, logs, **_):
                logs.update({name: round(value) for name, value in logs.items()})

        trainer = self.trainer(metric_for_best_model="loss")
        trainer.add_callback(Rounding())
        trainer.train()
        self.assertEqual(trainer.state.best_metric, trainer.state.log_history[0]["eval_loss"])

    def test_deepspeed_is_refused_with_a_pointer_to_adapt(self):
        trainer = self.trainer()
        trainer.args.deepspeed = "zero.json"
        with self.assertRaisesRegex(ValueError, "does not support deepspeed; .*`muster run --adapt`, which translates"):
            trainer.train()
