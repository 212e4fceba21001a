"""Tests of the launch plan, and that nothing else tells a Python process how it was started."""

import re
from pathlib import Path

from everyday_case import EverydayCase

PYTHON = Path(__file__).resolve().parents[1]

PLAN_FILES = {"boot/_muster_startup/plan.py", "muster/_plan.py"}
# The variables that users set, which docs/reference/environment.md lists.
PUBLIC = {"ALLOW", "CACHE", "COORDINATOR", "FORCE_RESUME", "GLOBAL_BATCH_SIZE", "INTERFACE", "MEASURE_SPLIT", "STATE"}
# The marks that a program's process leaves for its own children.
MARK_NAMES = ("CHILD", "GPUS_NOTED", "HIDDEN_", "HINTED", "PHASE", "PYTHON_PID", "SEEDED", "TRAINING_PID")
MARKS = {f"PROGRAM_{name}" for name in MARK_NAMES}

# Notes the fields in which the plan differs from the one that an earlier command's variables give.
COMPARE = """
from muster import _plan
plans = [vars(_plan.launch_plan()), vars(_plan._from_separate_variables())]
note("kinds", plans[0]["kind"])
# Earlier packages have a fixed default.
note("differences", [name for name in plans[0] if plans[0][name] != plans[1][name] and name != "default_shards"])
sys.exit(0)
"""


def test_only_the_plan_reads_the_variables_of_the_launcher():
    found = {}
    for path in [*PYTHON.glob("boot/**/*.py"), *PYTHON.glob("muster/**/*.py")]:
        if names := set(re.findall(r"MUSTER_([A-Z_]+)", path.read_text())) - PUBLIC - MARKS:
            found[str(path.relative_to(PYTHON))] = names
    assert set(found) == PLAN_FILES, found


class PlanTest(EverydayCase):
    def test_packages_of_earlier_releases_get_the_same_plan(self):
        self.write(setup=COMPARE)
        self.start("--nproc=2")
        self.start("--name=script", "--torchrun")
        self.assertEqual(self.take("kinds"), ["run", "run", "script"])
        self.assertEqual(self.take("differences"), ["[]"] * 3)
