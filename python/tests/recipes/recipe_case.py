"""Runs a recipe with the stock tool and with ``muster run --adapt`` on the stand-in's GPUs, and compares the output."""

import json
import os
import re
import subprocess
import tempfile
import unittest
from pathlib import Path

import gpu_standin
import torch
import yaml
from launcher import MUSTER
from recipe_files import write_data, write_model
from safetensors.torch import load_file

TIMEOUT_S = 900
# The runs add gradients in another order, and Adam amplifies the rounding of small ones.
TOLERANCE = 1e-4
# Two units in the last place of a bfloat16 value.
BFLOAT16_TOLERANCE = 2**-6
# Adam turns the rounding of a small bfloat16 gradient into a whole step of its element.
MAX_UPDATE_DIFFERENCE = 0.1
MEASUREMENTS = re.compile("runtime|_per_sec|memory|_time|flos")
# Each stock process saves its generators, and Muster adds files of its own.
PROCESS_FILES = re.compile(r"rng_state|muster_state\.bin|\.muster-job")
# No test edits a recipe's inputs, so none may be reported.
INPUT_NOTICES = re.compile("changed after the job started|and since then|as the job wrote it|its earlier version")
# The hook reads these variables, which do differ between the runs of a test.
HOOK_NOTICE = re.compile(r"and since then the environment variables? ((FAIL_AFTER_STEP|KILLS|KILLS_FOLDER),? )+changed")

_VARIABLES = {
    "AXOLOTL_DO_NOT_TRACK": "1",
    "DO_NOT_TRACK": "1",
    "GLOO_SOCKET_IFNAME": "lo",
    "NUMBA_DISABLE_JIT": "1",
    "TOKENIZERS_PARALLELISM": "false",
}


def kill(point, step):
    return {"point": point, "step": step, "only_first": True, "whole_rank": False}


def with_zero(recipe, stage):
    """Add a DeepSpeed configuration that leaves the optimizer, the schedule and the clipping to the trainer."""
    automatic = dict.fromkeys(("train_batch_size", "gradient_accumulation_steps", "gradient_clipping"), "auto")
    precisions = {name: {"enabled": "auto"} for name in ("bf16", "fp16")}
    return recipe | {"deepspeed": {**automatic, **precisions, "zero_optimization": {"stage": stage}}}


def files(folder):
    paths = (str(path.relative_to(folder / "out")) for path in folder.glob("out/**/*"))
    return {path for path in paths if not PROCESS_FILES.search(path)}


def weights(folder):
    return load_file(min(folder.glob("out/*model.safetensors")))


def update_difference(actual, expected):
    """Return the distance between two runs' weights, relative to the distance that training has moved them."""
    initial = load_file(expected / "model/model.safetensors")
    found = weights(actual)
    differences = []
    updates = []
    for name, values in weights(expected).items():
        # The initial values of a LoRA adapter are not saved, but its second matrix starts at zero.
        if name in initial or "lora_B" in name:
            start = initial[name].to(values.dtype).float() if name in initial else 0
            updates.append((values.float() - start).flatten())
            differences.append((values.float() - found[name].float()).flatten())
    ratio = float(torch.cat(differences).norm() / torch.cat(updates).norm())
    print(f"the weights differ by {ratio:.4f} of their update")
    return ratio


def saved_dtypes(folder):
    """Return the dtypes of the final weights, and of the optimizer's state in the trainer's checkpoints."""
    states = [torch.load(path, map_location="cpu")["state"] for path in folder.glob("out/checkpoint-*/optimizer.pt")]
    values = (value for state in states for slots in state.values() for value in slots.values())
    in_optimizer = {value.dtype for value in values if torch.is_tensor(value) and value.dim()}
    return {tensor.dtype for tensor in weights(folder).values()}, in_optimizer


def logs(folder):
    """Return the logged values by step and name."""
    histories = [json.loads(file.read_text())["log_history"] for file in folder.glob("out/**/trainer_state.json")]
    entries = max(histories, key=len)
    return {(each["step"], name): each[name] for each in entries for name in each if not MEASUREMENTS.search(name)}


class RecipeTest(unittest.TestCase):
    # The variable with the tool's interpreter, its command, and the arguments with which torchrun starts it.
    python_variable = None
    command = ()
    torchrun_arguments = ()

    @classmethod
    def setUpClass(cls):
        cls.machine = gpu_standin.variables(cls.enterClassContext(tempfile.TemporaryDirectory()))

    def project(self, recipe):
        """Return a new folder with a recipe, its model and its data."""
        folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        write_model(folder / "model")
        write_data(folder)
        (folder / "tune.yaml").write_text(yaml.safe_dump(recipe))
        return folder

    def execute(self, folder, command, code=0, kills=(), **variables):
        """Run a command in the tool's environment, and return its output."""
        markers = self.enterContext(tempfile.TemporaryDirectory())
        environment = {
            **os.environ,
            **_VARIABLES,
            **self.machine,
            "PATH": f"{Path(os.environ[self.python_variable]).parent}:{os.environ['PATH']}",
            "PYTHONPATH": f"{Path(__file__).with_name('hook')}:{os.environ['PYTHONPATH']}",
            "HF_HOME": str(folder / ".cache"),
            "MUSTER_STATE": str(folder / ".state"),
            "KILLS": json.dumps(list(kills)),
            "KILLS_FOLDER": markers,
            **variables,
        }
        streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        result = subprocess.run(command, cwd=folder, env=environment, text=True, timeout=TIMEOUT_S, **streams)
        (folder / "output").write_text(result.stdout)
        self.assertEqual(result.returncode, code, result.stdout[-30_000:])
        self.assertEqual(len(os.listdir(markers)), len(kills), result.stdout[-5000:])
        self.assertNotRegex(HOOK_NOTICE.sub("", result.stdout), INPUT_NOTICES)
        return result.stdout

    def run_stock(self, recipe, processes, **variables):
        folder = self.project(recipe)
        launcher = ["torchrun", "--standalone", "--local-addr=127.0.0.1", f"--nproc-per-node={processes}"]
        # A lone process of Axolotl would spread its model over all visible GPUs.
        visible = {"CUDA_VISIBLE_DEVICES": "0"} if processes == 1 else {}
        self.execute(folder, [*launcher, *self.torchrun_arguments, "tune.yaml"], **(visible | variables))
        return folder

    def adapt(self, folder, *options, **settings):
        launcher = [MUSTER, "run", "--adapt", "--detect-ms=20000", *options]
        return self.execute(folder, [*launcher, "--", *self.command, "tune.yaml"], **settings)

    def run_undisturbed(self, recipe, *options, **variables):
        folder = self.project(recipe)
        output = self.adapt(folder, *options, **variables)
        self.assertEqual(re.findall(r"\bwarning: .*", output), [])
        return folder

    def assert_matches(self, actual, expected, tolerance, ignored=()):
        torch.testing.assert_close(weights(actual), weights(expected), atol=tolerance, rtol=0)
        self.assertEqual(files(actual), files(expected))
        values = logs(actual)
        self.assertEqual(values.keys(), logs(expected).keys())
        for key, value in logs(expected).items():
            if not key[1].startswith(ignored):
                self.assertAlmostEqual(values[key], value, delta=tolerance * (1 + abs(value)), msg=key)

    def assert_matches_stock(self, recipe, processes=2, pooled=()):
        """Compare one rank with the stock tool on several processes, and return the adapted run's folder."""
        adapted = self.run_undisturbed(recipe, f"--shards={processes}")
        # Muster evaluates as one stock process does. Several would pad their batches, and pool their labels.
        ignored = ("eval_", *pooled) if processes > 1 else ()
        self.assert_matches(adapted, self.run_stock(recipe, processes), TOLERANCE, ignored)
        return adapted

    def assert_survives(self, recipe, expected, **variables):
        """Kill the first of two ranks, fail the job, and resume it on one rank. Returns the folder."""
        folder = self.project(recipe)
        output = self.adapt(folder, "--nproc=2", code=1, kills=[kill("step", 2)], FAIL_AFTER_STEP="5", **variables)
        self.assertIn("planned failure", output)
        self.assertRegex(self.adapt(folder, "--nproc=1", **variables), r"resum.* step 5\b")
        self.assert_matches(folder, expected, tolerance=0)
        return folder

    def assert_fsdp_matches_stock(self, recipe, **variables):
        """Compare a replica group with the stock tool, and with a run that is killed."""
        group = ("--nproc=2", "--group-size=2")
        adapted = self.project(recipe)
        self.adapt(adapted, *group, **variables)
        self.assert_matches(adapted, self.run_stock(recipe, 2, **variables), TOLERANCE)
        killed = self.project(recipe)
        self.adapt(killed, *group, kills=[kill("step", 3)], **variables)
        self.assert_matches(killed, adapted, tolerance=0)

    def assert_matches_stock_in_bfloat16(self, recipe, *options, **variables):
        """Compare two ranks with the stock tool, and with a run that is killed. Returns the first run's output."""
        adapted = self.run_undisturbed(recipe, "--nproc=2", *options, **variables)
        stock = self.run_stock(recipe, 2, **variables)
        self.assertEqual(files(adapted), files(stock))
        self.assertEqual(saved_dtypes(adapted), saved_dtypes(stock))
        losses = {key: value for key, value in logs(stock).items() if key[1] in ("loss", "grad_norm")}
        self.assertTrue(losses)
        for key, value in losses.items():
            self.assertAlmostEqual(logs(adapted)[key], value, delta=BFLOAT16_TOLERANCE * value, msg=key)
        self.assertLess(update_difference(adapted, stock), MAX_UPDATE_DIFFERENCE)
        killed = self.project(recipe)
        output = self.adapt(killed, "--nproc=2", *options, kills=[kill("step", 3)], **variables)
        self.assertNotIn("falling back", output)
        self.assert_matches(killed, adapted, tolerance=0)
        return (adapted / "output").read_text()

    def assert_deepspeed_matches_stock(self, recipe):
        """Compare ZeRO-2 on replicas and ZeRO-3 in a group with DDP, whose arithmetic they have, and through a kill."""
        expected = weights(self.run_stock(recipe, 2))
        for stage, options in ((2, ["--nproc=2"]), (3, ["--nproc=2", "--group-size=2"])):
            adapted = self.project(with_zero(recipe, stage))
            self.assertEqual(self.adapt(adapted, *options).count(f"ZeRO stage {stage} as"), 1)
            torch.testing.assert_close(weights(adapted), expected, atol=TOLERANCE, rtol=0)
            killed = self.project(with_zero(recipe, stage))
            self.adapt(killed, *options, kills=[kill("step", 3)])
            self.assert_matches(killed, adapted, tolerance=0)

    def assert_deepspeed_layouts_agree(self, recipe):
        """Compare replicas with a group in bfloat16, in which both must save their weights."""
        replicas = self.run_undisturbed(with_zero(recipe, 2), "--shards=2")
        group = self.run_undisturbed(with_zero(recipe, 3), "--nproc=2", "--group-size=2")
        self.assertEqual(weights(group).keys(), weights(replicas).keys())
        self.assertLess(update_difference(group, replicas), MAX_UPDATE_DIFFERENCE)
        for folder in (replicas, group):
            self.assertEqual({tensor.dtype for tensor in weights(folder).values()}, {torch.bfloat16})

    def assert_refused(self, recipe, pattern, **variables):
        self.assertRegex(self.adapt(self.project(recipe), code=1, **variables), f"--adapt does not support .*{pattern}")
