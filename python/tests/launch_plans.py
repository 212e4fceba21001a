"""Gives a test, or a process that it starts, a launch plan without a launcher."""

import json
import os
from contextlib import AbstractContextManager
from unittest import mock


def plan_variables(**fields: object) -> dict[str, str]:
    """Return the environment for a plan with these fields of ``muster._plan.LaunchPlan``."""
    return {"MUSTER_PROGRAM_PLAN": json.dumps(fields)}


def planned(**fields: object) -> AbstractContextManager[object]:
    """Give this process such a plan for the duration of the context."""
    return mock.patch.dict(os.environ, plan_variables(**fields))
