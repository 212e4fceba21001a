"""Has a program started again as a torchrun script, if it fails for lack of torchrun's variables.

This applies only if the kind of the job was guessed from its source code, and until the program creates its run.
"""

import atexit
import json
import os
import time

from . import exits
from .plan import LaunchPlan

_TORCHRUN_VARIABLES = ("RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT")

# The longest wait to be killed. Another rank may need much more time to get as far as this one.
_TIMEOUT_S = 3600


def install(plan: LaunchPlan) -> None:
    """Checks the exception that ends this process, if any."""
    if plan.kind == "run" and plan.relaunch_file:
        atexit.register(_request_if_needed, plan.relaunch_file)


def _request_if_needed(path: str) -> None:
    name = _missing_variable()
    if name is None or exits.has_training_started():
        return
    partial = f"{path}.{os.getpid()}"
    try:
        with open(partial, "w") as file:
            json.dump({"reason": f"the program needs torchrun's variable {name}"}, file)
        os.replace(partial, path)
    except OSError:
        # The folder of a local run exists only on the first node, whose ranks write the same request.
        pass
    time.sleep(_TIMEOUT_S)


def _missing_variable() -> "str | None":
    for error in exits.uncaught_exceptions():
        for name in _TORCHRUN_VARIABLES:
            is_lookup = isinstance(error, KeyError) and error.args == (name,)
            # `init_process_group` raises this error.
            is_rendezvous = isinstance(error, ValueError) and f"environment variable {name} expected" in str(error)
            if is_lookup or is_rendezvous:
                return name
    return None
