"""Tests of the launch plan, and that nothing else tells a Python process how it was started."""

import re
import subprocess
from dataclasses import fields
from pathlib import Path

import pytest
from launch_plans import planned
from launcher import MUSTER, LauncherTest
from muster._groups.connection import Settings
from muster._plan import JobKeys, LaunchPlan, launch_plan

PYTHON = Path(__file__).resolve().parents[1]

PLAN_FILES = {"boot/_muster_startup/plan.py", "muster/_plan.py"}
# The variables that users set, which docs/reference/environment.md lists.
PUBLIC = {"ALLOW", "CACHE", "COORDINATOR", "FORCE_RESUME", "GLOBAL_BATCH_SIZE", "INTERFACE", "MEASURE_SPLIT", "STATE"}
# The marks that a program's process leaves for its own children.
MARK_NAMES = (
    "CHILD",
    "GPUS_NOTED",
    "HAS_LAUNCHER",
    "HIDDEN_",
    "HINTED",
    "PHASE",
    "PYTHON_PID",
    "SEEDED",
    "TRAINING_PID",
)
MARKS = {f"PROGRAM_{name}" for name in MARK_NAMES}

# Like the packages of 0.5.0 and earlier, this one has no `_plan` module.
OLD_PACKAGE = '__all__ = ["Run", "Step"]'
CATCHING_SCRIPT = """
try:
    import muster
except Exception:
    pass
print("trained alone")
"""


def test_only_the_plan_reads_the_variables_of_the_launcher():
    found = {}
    for path in [*PYTHON.glob("boot/**/*.py"), *PYTHON.glob("muster/**/*.py")]:
        if names := set(re.findall(r"MUSTER_([A-Z_]+)", path.read_text())) - PUBLIC - MARKS:
            found[str(path.relative_to(PYTHON))] = names
    assert set(found) == PLAN_FILES, found


def test_plain_python_has_the_defaults_and_the_allowed_refusals(monkeypatch):
    monkeypatch.setenv("MUSTER_ALLOW", "drawn-seed,lost-variable")
    assert launch_plan() == LaunchPlan(allowed=["drawn-seed", "lost-variable"])


@pytest.mark.parametrize("variable", ["MUSTER_PROGRAM", "MUSTER_SHARDS_FILE"])
def test_command_without_a_plan_is_refused(monkeypatch, variable):
    monkeypatch.setenv(variable, "value")
    with pytest.raises(SystemExit, match="the muster command is older"):
        launch_plan()


def test_replica_group_refuses_a_rank_that_sends_no_keys():
    with planned(kind="groups", group={"protocol_version": 3}), pytest.raises(SystemExit, match="command is older"):
        Settings.from_plan()


class KeysTest(LauncherTest):
    def test_every_field_is_a_key_of_the_train_section(self):
        reference = subprocess.check_output([MUSTER, "job-reference", "--program"], text=True)
        section = reference.partition("[train]")[2].partition("\n[")[0]
        declared = set(re.findall(r"^# (\w+) = ", section, re.MULTILINE))
        self.assertLessEqual({field.name for field in fields(JobKeys)}, declared)

    def test_program_gets_the_values_with_their_types(self):
        settings = ["not_finite=skip", "audit_every=7", "deterministic=false", "skip_steps=['3']"]
        folder = self.folder(main="from muster._plan import launch_plan; print(launch_plan().keys)")
        launcher = self.launch(folder, "--shards=1", *(f"--set=train.{setting}" for setting in settings))
        launcher.wait()
        self.assertIn("JobKeys(not_finite='skip', audit_every=7, deterministic=False)", launcher.read())


class OldPackageTest(LauncherTest):
    def test_package_that_cannot_read_the_plan_is_refused(self):
        for options in (["--shards=1"], ["--shards=1", "--preload=muster"], ["--torchrun", "--max-restarts=0"]):
            with self.subTest(options):
                launcher = self.launch(self.folder(main=CATCHING_SCRIPT, muster=OLD_PACKAGE), *options)
                self.assertNotEqual(launcher.wait(), 0, launcher.read())
                self.assertRegex(launcher.read(), "error: Muster's Python package .* older than 0.6.0; install")
                self.assertNotRegex(launcher.read(), "trained alone|Traceback")

    def test_unrelated_module_of_that_name_is_not_refused(self):
        launcher = self.launch(self.folder(main="import muster", muster=""), "--torchrun")
        self.assertEqual(launcher.wait(), 0, launcher.read())
