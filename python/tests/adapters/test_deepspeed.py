"""`muster run --adapt` trains as a DeepSpeed configuration says. The expected values are DeepSpeed 0.20.4's."""

import json
import os
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path
from unittest import mock

import pytest
import torch
import transformers
from launch_plans import planned
from launcher import MUSTER
from muster._adapt.deepspeed import config, translation, variables
from muster._adapt.deepspeed.trainer import _warn_if_unsharded, create_scheduler
from safetensors.torch import load_file
from script_runner import TIMEOUT_S
from transformers_case import RUNNER, TransformersTest

SCRIPT = Path(__file__).with_name("deepspeed_script.py")
OPTIONS = (
    "--use_cpu --report_to none --disable_tqdm true --save_strategy no --logging_steps 1 --max_steps 8 --output_dir out"
    " --per_device_train_batch_size 2 --gradient_accumulation_steps 2 --learning_rate 1e-2 --weight_decay 0.1"
    " --warmup_steps 3 --lr_scheduler_type cosine --max_grad_norm 0.5"
)
REPLICAS = ("--shards=2",)
GROUP = ("--group-size=2",)
NOTE = "translated the DeepSpeed configuration"
IS_VERSION_4 = transformers.__version__.startswith("4.")
needs_groups = unittest.skipIf(IS_VERSION_4, "replica groups need Transformers 5")


def kill(point, step):
    return {"point": point, "step": step, "only_first": True, "whole_rank": False}


def automatic(*names):
    return dict.fromkeys(names, "auto")


def zero(stage, **sections):
    batch = automatic("train_batch_size", "train_micro_batch_size_per_gpu", "gradient_accumulation_steps")
    return {**batch, "bf16": automatic("enabled"), "zero_optimization": {"stage": stage}, **sections}


def section(kind, **params):
    return {"type": kind, "params": params}


ADAM = automatic("lr", "betas", "eps", "weight_decay")
STEPS = automatic("warmup_num_steps", "total_num_steps")
SECTIONS = {
    "gradient_clipping": "auto",
    "optimizer": section("AdamW", **ADAM),
    "scheduler": section("WarmupDecayLR", **STEPS, **automatic("warmup_min_lr", "warmup_max_lr")),
}

# The last loss and every 811th weight of the script on two CPU processes with DeepSpeed, using `torch_adam`.
WITH_SECTIONS = (3.590026, [-0.0995483, 0.1252749, 0.4118005, 0.2578276, 0.0389685, -0.4711935])
WITHOUT_SECTIONS = (3.58265, [-0.0962132, 0.1239961, 0.4130132, 0.2572525, 0.0396585, -0.4678205])
WITH_COUPLED_DECAY = (3.651742, [-0.0625093, 0.1017824, 0.390088, 0.2304583, 0.0243531, -0.4424994])
WITH_LINEAR_WARMUP = (3.57898, [-0.1048289, 0.1281448, 0.4152397, 0.2638816, 0.0401827, -0.4738332])
WITH_DEFAULTS = (3.884025, [-0.0964402, 0.1300473, 0.4292092, 0.2687303, 0.0321826, -0.4818558])
IN_BFLOAT16 = (3.592213, [-0.0996094, 0.125, 0.4121094, 0.2578125, 0.0385742, -0.4726562])
# Only the order of sums differs. Transformers 4 rounds the logged loss to four digits.
TOLERANCE = 1e-4 if IS_VERSION_4 else 5e-6
# Two units in the last place of these bfloat16 weights.
BFLOAT16_TOLERANCE = 2**-8


class ConfigTest(unittest.TestCase):
    def setUp(self):
        self.file = Path(self.enterContext(tempfile.TemporaryDirectory()), "zero.json")

    def assert_refused(self, pattern, setting):
        with self.subTest(pattern), self.assertRaisesRegex(ValueError, pattern):
            config.read(setting)

    def test_refusal_with_adapt_is_an_exit_with_one_line(self):
        for setting in (self.file, {"zero_optimization": {"offload_param": {"device": "cpu"}}}, {"optimizer": 1}):
            with planned(adapted_replicas=2), self.assertRaisesRegex(SystemExit, r"\Aerror: .*\Z"):
                config.read(setting)

    def test_unsharded_state_causes_a_warning_only_if_it_is_large(self):
        def warnings(stage, width):
            model = torch.nn.Linear(width, width, bias=False, device="meta")
            with mock.patch("muster._adapt.deepspeed.trainer.warn") as warn:
                _warn_if_unsharded(config.read(zero(stage)), model)
            return [call.args[0] for call in warn.call_args_list]

        (warning,) = warnings(stage=2, width=10_000)
        self.assertRegex(warning, "ZeRO stage 2 shards nothing without --group-size, .* about 1.6 GB")
        self.assertEqual(warnings(stage=2, width=1000), [])
        self.assertEqual(warnings(stage=0, width=10_000), [])

    def test_file_dict_and_inline_json_are_equal(self):
        tree = zero(3, **SECTIONS)
        self.file.write_text(json.dumps(tree))
        for setting in (self.file, str(self.file), json.dumps(tree)):
            self.assertEqual(config.read(setting).values, config.read(tree).values)

    def test_tuning_keys_and_features_that_are_off_are_ignored(self):
        options = {"stage": 2, "overlap_comm": True, "offload_param": {"device": "none", "pin_memory": True}}
        tree = {"zero_optimization": options, "amp": {"enabled": False}, "fp16": {"loss_scale": 0}, "wandb": {}}
        self.assertEqual(config.read(tree | {"scheduler": None}).stage, 2)

    def test_unsupported_features_are_named_with_a_remedy(self):
        cases = {
            "offloading .*offload_optimizer.*--group-size": {"offload_optimizer": {"device": "cpu"}},
            "offloading .*offload_param": {"offload_param": {"device": "nvme"}},
            "offloading .*cpu_offload": {"cpu_offload": True},
            r"ZeRO\+\+ .*set it to 1": {"zero_hpz_partition_size": 8},
        }
        for pattern, options in cases.items():
            self.assert_refused(pattern, {"zero_optimization": options})
        self.assert_refused("fp16 with DeepSpeed; use bf16", {"fp16": {"enabled": True}})
        self.assert_refused("optimizer Lamb .*Adam or AdamW", {"optimizer": section("Lamb", max_coeff=1)})
        self.assert_refused("scheduler OneCycle .*WarmupLR", {"scheduler": section("OneCycle")})
        self.assert_refused("bias correction", {"optimizer": section("Adam", bias_correction=False)})
        self.assert_refused("tensor parallelism", {"tensor_parallel": {"autotp_size": 2}})

    def test_unknown_keys_are_named_at_any_depth(self):
        self.assert_refused('"gradient_cliping".*change it to "gradient_clipping"', {"gradient_cliping": 1})
        self.assert_refused('"compile".*remove it', {"compile": {}})
        self.assert_refused('"optimizer.params.momentum"', {"optimizer": section("Adam", momentum=0.9)})
        self.assert_refused('"zero_optimization.offload_param.x"', {"zero_optimization": {"offload_param": {"x": 1}}})
        self.assert_refused("'bf16.enabled'", {"bf16.enabled": True})

    def test_malformed_configurations_say_what_is_wrong(self):
        self.assert_refused("cannot read .*zero.json: No such file", self.file)
        for content, pattern in {b"{\n,": "not valid JSON.*line 2", b"[]": "JSON object", b"\xff": "JSON"}.items():
            self.file.write_bytes(content)
            self.assert_refused(f"zero.json: .*{pattern}", self.file)
        self.assert_refused("path of a JSON file or a dict", True)
        self.assert_refused("stage must be 0, 1, 2, 3", zero(4))
        self.assert_refused("gradient_clipping must be a number", {"gradient_clipping": "high"})
        self.assert_refused("gradient_clipping must be a number", {"gradient_clipping": {"norm": 1}})
        self.assert_refused("zero_optimization must be an object", {"zero_optimization": True})
        self.assert_refused('optimizer must be an object with a "type"', {"optimizer": "Adam"})
        self.assert_refused("total_num_steps is needed", {"scheduler": section("WarmupDecayLR")})

    def test_variables_of_accelerate_are_read_and_hidden_from_it(self):
        values = {"ACCELERATE_USE_DEEPSPEED": "true", "ACCELERATE_GRADIENT_ACCUMULATION_STEPS": "4"}
        with mock.patch.dict(os.environ, values):
            found = variables.read()
            self.assertEqual((found.stage, found.values["gradient_accumulation_steps"]), (2, 4))
            self.assertFalse(values.keys() & os.environ.keys())
            self.assertEqual(variables.read(), found)
        self.file.write_text(json.dumps(zero(3)))
        with mock.patch.dict(os.environ, values, ACCELERATE_DEEPSPEED_CONFIG_FILE=str(self.file)):
            self.assertEqual(variables.read().stage, 3)
        offloading = mock.patch.dict(os.environ, values, ACCELERATE_DEEPSPEED_OFFLOAD_PARAM_DEVICE="cpu")
        with offloading, self.assertRaisesRegex(ValueError, "offloading .*accelerate launch"):
            variables.read()


class TranslationTest(unittest.TestCase):
    def rates(self, kind, warmup_steps=4, **params):
        """Return the rates of eight updates, for an optimizer whose own rate is 2."""
        schedule = translation.schedule(config.read({"scheduler": section(kind, **params)}), 6, warmup_steps)
        optimizer = torch.optim.SGD([torch.zeros(1, requires_grad=True)], lr=2)
        scheduler = create_scheduler(schedule, optimizer)
        rates = []
        for _ in range(8):
            rates.append(optimizer.param_groups[0]["lr"])
            optimizer.step()
            scheduler.step()
        return rates

    def test_warmup_is_logarithmic_and_lags_by_one_step(self):
        self.assertEqual(self.rates("WarmupLR", warmup_num_steps=4), pytest.approx([0, 0, 1, 1.5849625, 2, 2, 2, 2]))

    def test_warmup_takes_at_least_two_steps(self):
        for value in ("auto", 0, 1):
            self.assertEqual(self.rates("WarmupLR", 0, warmup_num_steps=value), [0, 0, 2, 2, 2, 2, 2, 2])

    def test_decay_ends_at_the_minimum_rate(self):
        rates = self.rates("WarmupDecayLR", **STEPS, warmup_min_lr=1, warmup_max_lr=5, warmup_type="linear")
        self.assertEqual(rates, pytest.approx([1, 1, 2, 3, 4, 5, 3, 1]))

    def test_decaying_schedule_has_its_own_default_rate(self):
        self.assertEqual(max(self.rates("WarmupDecayLR", **STEPS)), 1e-3)

    def test_only_adam_without_adam_w_mode_couples_its_decay(self):
        for kind, params, expected in [
            ("Adam", {}, (True, 0)),
            ("adam", {"adam_w_mode": False, "torch_adam": True}, (False, 0)),
            ("AdamW", {"adam_w_mode": False, "torch_adam": True}, (True, 0.01)),
        ]:
            adam = translation.optimizer(config.read({"optimizer": section(kind, **params)}))
            self.assertEqual((adam.is_decoupled, adam.weight_decay), expected)

    def test_steps_must_agree_with_the_trainer(self):
        with self.assertRaisesRegex(ValueError, 'warmup_num_steps is 9, but warmup_steps is 4.*"auto"'):
            self.rates("WarmupLR", warmup_num_steps=9)


class DeepSpeedTest(TransformersTest):
    def launch(self, tree, *options, layout=REPLICAS, ranks=None, folder=None, kills=(), launcher=(), **variables):
        self.directory = folder or self.folder()
        if tree is not None:
            (self.directory / "zero.json").write_text(json.dumps(tree))
            options = ("--deepspeed", "zero.json", *options)
        ranks = ranks or (2 if layout == GROUP else 1)
        flags = ["--adapt", "--detect-ms=20000", *layout]
        outcome = RUNNER.run(
            self.directory, [*launcher, SCRIPT, *OPTIONS.split(), *options], ranks, flags, kills, **variables
        )
        self.output = outcome.output
        self.assertEqual(outcome.num_kills, len(kills), self.output)
        return outcome.code

    def train(self, *args, **kwargs):
        """Return the losses, and the weights that the script finds after training."""
        self.assertEqual(self.launch(*args, **kwargs), 0, self.output)
        return torch.load(self.directory / "result")

    def assert_matches(self, result, expected, tolerance=TOLERANCE):
        weights = result["weights"]
        torch.testing.assert_close(load_file(self.directory / "out/model.safetensors"), weights, atol=0, rtol=0)
        values = torch.cat([weights[name].float().flatten() for name in sorted(weights)])
        self.assertAlmostEqual(result["losses"][-1], expected[0], delta=2 * tolerance)
        torch.testing.assert_close(values[5::811], torch.tensor(expected[1]), atol=tolerance, rtol=0)

    def assert_launch_fails(self, pattern, *args, **kwargs):
        self.assertNotEqual(self.launch(*args, **kwargs), 0, self.output)
        self.assertRegex(self.output, pattern)


class TrainingTest(DeepSpeedTest):
    @pytest.mark.full
    def test_sections_match_deepspeed_and_survive_a_kill(self):
        expected = self.train(zero(2, **SECTIONS), ranks=2)
        self.assert_matches(expected, WITH_SECTIONS)
        self.assertEqual(self.output.count(NOTE), 1)
        self.assertNotIn("warning: ZeRO", self.output)
        killed = self.train(zero(2, **SECTIONS), ranks=2, kills=[kill("step", 4)])
        torch.testing.assert_close(killed, expected, atol=0, rtol=0)

    def test_copied_arguments_clip_at_deepspeeds_default(self):
        result = self.train(None, "--deepspeed", json.dumps(zero(0)), VARIATIONS="copy")
        self.assert_matches(result, WITHOUT_SECTIONS)
        self.assertIn("clipping at 1.0 (DeepSpeed's default", self.output)
        self.assertNotIn("warning: ZeRO", self.output)

    @pytest.mark.full
    @needs_groups
    def test_stage_3_in_a_group_matches_deepspeed(self):
        self.assert_matches(self.train(zero(3, **SECTIONS), layout=GROUP), WITH_SECTIONS)
        self.assertEqual(self.output.count(NOTE), 1)

    def test_contradictions_are_listed(self):
        pattern = "train_batch_size is 4, but the global batch of 2 .* is 8; gradient_clipping is 1, but max_grad_norm"
        self.assert_launch_fails(pattern, zero(2, train_batch_size=4, gradient_clipping=1))
        self.assertNotIn("Traceback", self.output)

    @pytest.mark.full
    def test_other_optimizers_and_schedules_match_deepspeed(self):
        coupled = section("Adam", **ADAM, adam_w_mode=False)
        self.assert_matches(self.train(zero(1, gradient_clipping="auto", optimizer=coupled)), WITH_COUPLED_DECAY)
        linear = section("WarmupLR", warmup_min_lr=1e-3, warmup_type="linear", warmup_num_steps="auto")
        tree = zero(2, gradient_clipping="auto", scheduler=linear)
        self.assert_matches(self.train(tree, "--average_tokens_across_devices=false"), WITH_LINEAR_WARMUP)
        # The last step of the epoch has fewer batches.
        tree = zero(0, optimizer=section("Adam", torch_adam=True), scheduler=section("WarmupDecayLR", **STEPS))
        self.assert_matches(self.train(tree, "--gradient_accumulation_steps=3"), WITH_DEFAULTS)

    @pytest.mark.full
    @needs_groups
    def test_bfloat16_has_master_weights_and_is_saved_in_16_bits(self):
        for layout in (REPLICAS, GROUP):
            expected = self.train(zero(2, **SECTIONS), "--bf16", layout=layout)
            self.assert_matches(expected, IN_BFLOAT16, BFLOAT16_TOLERANCE)
            self.assertEqual({value.dtype for value in expected["weights"].values()}, {torch.bfloat16})
            self.assertEqual(json.loads((self.directory / "out/config.json").read_text())["dtype"], "bfloat16")
            killed = self.train(zero(2, **SECTIONS), "--bf16", layout=layout, ranks=2, kills=[kill("step", 4)])
            torch.testing.assert_close(killed, expected, atol=0, rtol=0)

    @pytest.mark.full
    @needs_groups
    def test_group_saves_adapters_and_tied_weights_as_replicas_do(self):
        for variation in ("lora", "tied"):
            saved = []
            for layout in (REPLICAS, GROUP):
                self.train(zero(3, **SECTIONS), layout=layout, VARIATIONS=variation)
                saved.append(load_file(min(self.directory.glob("out/*.safetensors"))))
            torch.testing.assert_close(*saved, atol=TOLERANCE, rtol=0)

    @pytest.mark.full
    def test_edit_is_noticed(self):
        folder = self.folder()
        self.train(zero(0, scheduler=section("WarmupLR")), "--max_steps=4", folder=folder)
        self.train(zero(0, scheduler=section("WarmupLR", warmup_type="linear")), folder=folder)
        self.assertIn("deepspeed.scheduler changed from logarithmic", self.output)

    @pytest.mark.full
    def test_own_checkpoint_continues_and_deepspeeds_is_refused(self):
        self.train(zero(2, **SECTIONS), "--save_strategy=steps", "--save_steps=4")
        checkpoint = self.directory / "out/checkpoint-4"
        option = f"--resume_from_checkpoint={checkpoint}"
        self.assert_matches(self.train(zero(2, **SECTIONS), option), WITH_SECTIONS)
        (checkpoint / "global_step4").mkdir()
        self.assert_launch_fails("does not support resuming from DeepSpeed's own checkpoint", zero(2), option)

    @pytest.mark.full
    def test_fp16_and_fsdp_are_refused(self):
        self.assert_launch_fails("--adapt does not support fp16 with DeepSpeed", zero(2), "--fp16")
        self.assert_launch_fails("deepspeed and fsdp cannot be used together", zero(2), "--fsdp", "full_shard")


# The parts of the package that Muster uses, with DeepSpeed's own names and defaults.
RUNNER_MODULE = """
import argparse

DLTS_HOSTFILE = "/job/hostfile"

def parse_args(args):
    parser = argparse.ArgumentParser()
    for name, value in dict(hostfile=DLTS_HOSTFILE, include="", autotuning="", num_nodes=-1, num_gpus=-1).items():
        parser.add_argument(f"--{name}", type=type(value), default=value)
    for name in ("module", "no_python", "no_local_rank"):
        parser.add_argument(f"--{name}", action="store_true")
    parser.add_argument("user_script")
    parser.add_argument("user_args", nargs=argparse.REMAINDER)
    return parser.parse_args(args)
"""


class LauncherTest(DeepSpeedTest):
    def run_with_package(self, code, *arguments, options=()):
        """Run Python code next to a mock of the deepspeed package."""
        folder = self.folder()
        (folder / "deepspeed/launcher").mkdir(parents=True)
        (folder / "deepspeed/__init__.py").write_text("from . import comm")
        (folder / "deepspeed/comm.py").touch()
        (folder / "deepspeed/launcher/runner.py").write_text(RUNNER_MODULE)
        (folder / "show.py").write_text("import sys; print('started with', sys.argv[1:]); sys.exit(3)")
        command = [MUSTER, "run", "--adapt", *options, "--", sys.executable, "-c", code, *arguments]
        environment = os.environ | {"MUSTER_STATE": str(folder / "state")}
        result = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, timeout=TIMEOUT_S)
        self.assertNotEqual(result.returncode, 0)
        return result.stdout + result.stderr

    def run_launcher(self, *arguments, options=()):
        return self.run_with_package("from deepspeed.launcher.runner import main; main()", *arguments, options=options)

    def test_launcher_starts_one_process_with_its_local_rank(self):
        refusal = self.run_launcher("--num_gpus=4", "show.py")
        self.assertIn("error: the command's launcher asks for 4 processes", refusal)
        self.assertNotIn("started with", refusal)
        output = self.run_launcher("--num_gpus=4", "show.py", "--rate=1", options=["--shards=1"])
        self.assertEqual(output.count("started with ['--local_rank=0', '--rate=1']"), 1, output)
        self.assertIn("--fresh --shards 4", output)

    def test_other_machines_are_refused(self):
        self.assertIn("DeepSpeed's host file", self.run_launcher("--hostfile=show.py", "show.py"))
        self.assertIn("a launcher with 2 nodes", self.run_launcher("--num_nodes=2", "show.py"))

    def test_engine_is_refused(self):
        for name in ("initialize", "init_distributed"):
            self.assertIn(
                f"not support deepspeed.{name}", self.run_with_package(f"import deepspeed; deepspeed.{name}()")
            )

    @pytest.mark.full
    def test_accelerate_launch_needs_no_package(self):
        folder = self.folder()
        (folder / "file.json").write_text(json.dumps(zero(2, **SECTIONS)))
        launcher = ["-c", "from accelerate.commands.launch import main; main()", "--use_deepspeed", "--num_processes=2"]
        launcher += ["--main_process_port=0", "--deepspeed_config_file=file.json", "--gradient_accumulation_steps=2"]
        self.assert_matches(self.train(None, launcher=launcher, folder=folder), WITH_SECTIONS)
