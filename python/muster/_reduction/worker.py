"""The thread that sends gradients while the backward pass continues."""

import queue
import threading
from collections.abc import Callable

import torch

from muster._reduction.group import Group
from muster._reduction.reducer import Reducer

_STUCK_POLL_INTERVAL_S = 0.5


class Worker:
    """Runs tasks in order on a thread, and on a GPU also on a stream of its own."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        # The peers wait for these kernels, so they must not queue behind those of the backward pass.
        self._stream = torch.cuda.Stream(device, priority=-1) if device.type == "cuda" else None
        self._tasks: queue.Queue[tuple[Callable[[], None], torch.cuda.Event | None]] = queue.Queue()
        self._error: Exception | None = None
        # The reducer of the latest all-reduce. Its buffers belong to this worker's stream.
        self.reducer: Reducer | None = None
        threading.Thread(target=self._run, name="muster-reduce", daemon=True).start()

    def submit(self, task: Callable[[], None]) -> None:
        """Run ``task`` after the work that is queued on the current stream. After an error, tasks are skipped."""
        event = None if self._stream is None else self._current_stream().record_event()
        self._tasks.put((task, event))

    def wait(self, timeout_s: float) -> bool:
        """Return whether all tasks have returned within a time. Their kernels may not have run yet."""
        with self._tasks.all_tasks_done:
            return self._tasks.all_tasks_done.wait_for(lambda: self._tasks.unfinished_tasks == 0, timeout_s)

    def join(self, group: Group | None = None) -> None:
        """Order later work on the current stream after all tasks, which may use ``group``. Raises their error."""
        while not self.wait(_STUCK_POLL_INTERVAL_S):
            if group is not None:
                group.check_abort()
        if self._stream is not None:
            self._current_stream().wait_stream(self._stream)
        # In a local variable, the error would form a cycle with its traceback, which refers to the tasks' buffers.
        try:
            if self._error is not None:
                raise self._error
        finally:
            self._error = None

    def _current_stream(self) -> torch.cuda.Stream:
        return torch.cuda.current_stream(self._device.index)

    def _run(self) -> None:
        if self._stream is not None:
            torch.cuda.set_device(self._device)
            torch.cuda.set_stream(self._stream)
        while True:
            self._run_task(*self._tasks.get())
            self._tasks.task_done()

    def _run_task(self, task: Callable[[], None], event: torch.cuda.Event | None) -> None:
        try:
            if self._error is None:
                if self._stream is not None and event is not None:
                    self._stream.wait_event(event)
                task()
        except Exception as error:
            self._error = error
