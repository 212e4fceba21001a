"""Injects failures into a tool whose code the tests do not change, and lets it run several processes on CPUs."""

import gc
import os
import runpy
from pathlib import Path

_ROOT = Path(__file__).parents[4]
when_imported = runpy.run_path(_ROOT / "worker/embedded/python/startup/_muster_startup/imports.py")["when_imported"]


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


def keep_model_on_cpu(module):
    normalize = module.normalize_config

    def normalize_config(config):
        normalize(config)
        config.device_map = None
        # Axolotl collects garbage very often, which takes most of a short run.
        gc.freeze()

    module.normalize_config = normalize_config


def enable_fsdp(accelerate):
    runpy.run_path(_ROOT / "python/tests/groups/cpu_fsdp.py")["enable_fsdp_on_cpus"]()
    # Axolotl always asks for a mesh of GPUs.
    build = accelerate.ParallelismConfig.build_device_mesh
    accelerate.ParallelismConfig.build_device_mesh = lambda config, device_type: build(config, "cpu")


# `accelerate launch` resets this variable.
os.environ["ACCELERATE_USE_CPU"] = "true"
when_imported("transformers.trainer_callback", add_kill_points)
when_imported("axolotl.utils.environment", lambda module: vars(module).update(check_cuda_p2p_support=lambda: True))
when_imported("axolotl.utils.config", keep_model_on_cpu)
if "CPU_FSDP" in os.environ:
    when_imported("accelerate", enable_fsdp)
