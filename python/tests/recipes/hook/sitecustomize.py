"""Injects failures into a tool whose code the tests do not change, and lets Accelerate use FSDP on CPUs."""

import os
import runpy
from pathlib import Path

_ROOT = Path(__file__).parents[4]
when_imported = runpy.run_path(_ROOT / "worker/program/src/keeper/startup/imports.py")["when_imported"]


def add_kill_points(module):
    from kills import kill_point

    def on_step_begin(callback, args, state, control, **_):
        if str(state.global_step) == os.environ.get("FAIL_AFTER_STEP"):
            raise RuntimeError("planned failure")
        kill_point("step", state.global_step, state.is_world_process_zero)

    def on_train_end(callback, args, state, control, **_):
        kill_point("end", state.global_step, state.is_world_process_zero)

    module.DefaultFlowCallback.on_step_begin = on_step_begin
    module.DefaultFlowCallback.on_train_end = on_train_end


def enable_fsdp(_):
    runpy.run_path(_ROOT / "python/tests/groups/cpu_fsdp.py")["enable_fsdp_on_cpus"]()


when_imported("transformers.trainer_callback", add_kill_points)
if "CPU_FSDP" in os.environ:
    when_imported("accelerate", enable_fsdp)
