"""Stops a process that would not continue its job with the same inputs, or would replace a result with a worse one."""

from muster._host.startup import InputRecorder, refusal
from muster._loop.context import RunContext
from muster._warnings import require_allowed, warn


def check_inputs(recorder: InputRecorder) -> None:
    """Refuse to train with an edited file of which the job's version was not kept."""
    if names := ", ".join(recorder.edited_inputs):
        recorder.edited_inputs = []
        message = (
            f"{names} changed after the job started, and this process has read the change; undo it and resume the job,"
            " or run the same command to continue with the change on all ranks"
        )
        warn(require_allowed("changed-input", message), kind="accepted")


def refuse_outdated_file(name: str, lost: str) -> None:
    """Refuse to read the initial version of a file, such as the best weights, whose trained version is lost."""
    message = (
        f"the program reads {name}, which is still as the code before the loop wrote it. The loop has written {lost}"
        " in its place, which is deleted or belongs to the parent of this fork. Give the file a fixed path, or keep"
        " its contents in run.state, and start over with --fresh"
    )
    warn(require_allowed("lost-variable", message), kind="accepted")


def check_rerun(recorder: InputRecorder, context: RunContext) -> None:
    """Refuse to run the code after the loop of a finished job, unless it has all that it had the first time."""
    protection = recorder.protect_results()
    if not protection or not context.step:
        return
    if recorder.rerun == "extension":
        raise refusal(
            f"the job has already finished at step {context.step}, and the changed command adds no step; pass --fresh"
            " to train again, or --rerun to run only the code after the loop, with the old weights"
        )
    lost = ", ".join(context.variables.lost_results if context.variables else ())
    if lost and recorder.rerun in ("after_loop", "missing_outputs"):
        raise refusal(
            f"the code after the loop reads {lost}, which the loop has changed but could not save, so no file was"
            " written. Keep such values in run.state, and train again with --fresh. --rerun would write"
            f" {recorder.describe_results() or 'its results'} from the initial value of {lost}"
        )
    if lost and recorder.rerun == "requested":
        message = f"the code after the loop has the initial value of {lost} (--rerun); {protection}"
        context.warnings.warn("no steps", message, kind="accepted")
