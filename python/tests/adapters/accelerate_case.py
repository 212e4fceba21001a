"""The base class of the tests of `muster.accelerate`, which run edited copies of `accelerate_script.py`."""

import functools
import json
import re
import socket
import tempfile
import unittest
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

from script_runner import ScriptRunner

SOURCE = Path(__file__).with_name("accelerate_script.py").read_text()
STOCK = {"muster.accelerate": "accelerate", "accelerator.completed_steps": "0", "accelerator.epochs": "iter"}
RANDOM_LAYERS = {"nn.Tanh()": "nn.BatchNorm1d(8), nn.Dropout(0.2)"}
RUNNER = ScriptRunner("accelerate")


def option(text):
    """Return the edit that passes more arguments to the accelerator."""
    return {"cpu=True": f"cpu=True, {text}"}


def loader_option(text):
    return option(f"dataloader_config=accelerate.DataLoaderConfiguration({text})")


def step_limit(step):
    """Return the edits that end training as the `no_trainer` examples of Transformers do."""
    leave = "if global_step >= max_steps: break"
    return {"# Before training.": f"max_steps = {step}", "# After the batch.": leave, "# After the epoch.": leave}


def kill(point, step, whole_rank=False):
    return {"point": point, "step": step, "only_first": True, "whole_rank": whole_rank}


def _write_script(folder, *all_edits):
    source = SOURCE
    for edits in all_edits:
        for old, new in edits.items():
            assert old in source, old
            indent = re.search(f"( *).*{re.escape(old)}", source)[1]
            source = source.replace(old, new.replace("\n", f"\n{indent}"))
    (folder / "script.py").write_text(source)
    (folder / "result.json").unlink(missing_ok=True)


def _read_results(folder, outcome):
    records = {path.stem: list(map(json.loads, path.read_text().splitlines())) for path in folder.glob("*.jsonl")}
    final = json.loads((folder / "result.json").read_text())
    warnings = re.findall("warning:.*", outcome.output)
    return SimpleNamespace(**records, final=final, folder=folder, output=outcome.output, warnings=warnings)


class AccelerateTest(unittest.TestCase):
    def folder(self):
        folder = tempfile.TemporaryDirectory(ignore_cleanup_errors=True)
        self.addCleanup(folder.cleanup)
        return Path(folder.name)

    def start(self, folder, *edits, shards=3, ranks=0, options=(), kills=(), **variables):
        """Run the script, and return its exit code and output."""
        _write_script(folder, *edits, option(f"shards={shards}"))
        options = ["--detect-ms=20000", *options, *([f"--shards={shards}"] if shards else [])]
        outcome = RUNNER.run(folder, ["script.py"], ranks, options, kills, **variables)
        self.assertEqual(outcome.num_kills, len(kills), outcome.output)
        return outcome

    def train(self, *edits, folder=None, **settings):
        """Run the script, which must succeed, and return its results."""
        folder = folder or self.folder()
        outcome = self.start(folder, *edits, **settings)
        self.assertEqual(outcome.code, 0, outcome.output)
        return _read_results(folder, outcome)

    def train_stock(self, *edits, processes=3):
        """Run the script with Accelerate's own class, in processes that communicate over gloo."""
        folder = self.folder()
        _write_script(folder, *edits, STOCK)
        with socket.create_server(("127.0.0.1", 0)) as free:
            world = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free.getsockname()[1]), "GLOO_SOCKET_IFNAME": "lo"}
        run = functools.partial(RUNNER.run, folder, ["script.py"], WORLD_SIZE=str(processes), **world)
        with ThreadPoolExecutor(processes) as pool:
            outcomes = list(pool.map(lambda rank: run(RANK=rank, LOCAL_RANK=rank), map(str, range(processes))))
        for outcome in outcomes:
            self.assertEqual(outcome.code, 0, outcome.output)
        return _read_results(folder, outcomes[0])

    def assert_fails(self, message, *edits, folder=None, **settings):
        outcome = self.start(folder or self.folder(), *edits, **settings)
        self.assertNotEqual(outcome.code, 0, outcome.output)
        self.assertIn(message, outcome.output)

    def assert_identical(self, actual, expected):
        """Compare the results and all side effects. A failure may repeat a side effect, with the same values."""
        self.assertEqual(actual.final, expected.final, actual.output)
        for name in ("log", "epochs"):
            self.assertEqual(*({str(entry) for entry in getattr(each, name)} for each in (actual, expected)))
