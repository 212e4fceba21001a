"""Installs the stand-in for GPUs, and injects failures into a tool whose code the tests do not change."""

import gc
import os

import gpu_standin
from gpu_standin.patches import when_imported


def add_kill_points(module):
    from kills import kill_point

    def on_step_begin(callback, args, state, control, model, **_):
        if str(state.global_step) == os.environ.get("FAIL_AFTER_STEP"):
            raise RuntimeError("planned failure")
        if state.global_step == 1:
            report_setup(model)
        kill_point("step", state.global_step, state.is_world_process_zero)

    def on_train_end(callback, args, state, control, **_):
        kill_point("end", state.global_step, state.is_world_process_zero)

    module.DefaultFlowCallback.on_step_begin = on_step_begin
    module.DefaultFlowCallback.on_train_end = on_train_end


def report_setup(model):
    import torch

    if torch.cuda.is_initialized():
        dtypes = sorted({str(parameter.dtype) for parameter in model.parameters() if parameter.requires_grad})
        is_expandable = all(segment["is_expandable"] for segment in torch.cuda.memory_snapshot()[-1:])
        print(f"training {dtypes} on GPU {gpu_standin.current_gpu()}, expandable segments: {is_expandable}", flush=True)


if "STANDIN_FOLDER" in os.environ:
    gpu_standin.install()
    # The stand-in cannot run Triton. Without this kernel, TRL computes the same values with PyTorch.
    when_imported("trl.trainer.utils", lambda module: setattr(module, "_fused_logprob_entropy", None))
when_imported("transformers.trainer_callback", add_kill_points)
# Axolotl collects garbage very often, which takes most of a short run.
when_imported("axolotl.utils.config", lambda _: gc.freeze())
