"""Makes MLflow continue the job's run. The server chooses the ids of runs, so the job's is found by a tag."""

import inspect
import os
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import wraps
from typing import Any

from muster._internals import others
from muster._plan import launch_plan
from muster._trackers.job import JOB

_JOB_TAG = "muster.job"
_PARENT_TAG = "mlflow.parentRunId"
_DEFAULT_EXPERIMENT = "0"

# The longest wait for a value that the program logs asynchronously.
_DELIVERY_TIMEOUT_S = 1.0


def patch(module: object) -> None:
    """Patch the client, through which ``mlflow.start_run`` and the loggers of frameworks all work."""
    runs = _Runs()
    others.mlflow_patch(module, "create_run").wrap(runs.with_search)
    for method in ("log_batch", "log_metric", "log_param"):
        others.mlflow_patch(module, method).wrap(runs.for_continued_run)


class _Runs:
    """The runs that this process has opened."""

    def __init__(self) -> None:
        # The parameters that each run had before, by its id.
        self._parameters: dict[str, dict[str, str]] = {}
        self._delivery = _Delivery()

    def with_search(self, original: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(original)
        def create_run(client: Any, *args: Any, **kwargs: Any) -> Any:
            call = inspect.signature(original).bind(client, *args, **kwargs)
            tags = dict(call.arguments.get("tags") or {})
            if not JOB.is_first or (_PARENT_TAG in tags and self._parameters):
                return original(client, *args, **kwargs)
            key = JOB.run_key(len(self._parameters))
            run = _find_run(client, str(call.arguments["experiment_id"]), key)
            if run is None:
                call.arguments["tags"] = {**tags, _JOB_TAG: key}
                run = original(*call.args, **call.kwargs)
            else:
                client.update_run(run.info.run_id, status="RUNNING")
            self._parameters[run.info.run_id] = dict(run.data.params)
            return run

        return create_run

    def for_continued_run(self, original: Callable[..., Any]) -> Callable[..., Any]:
        signature = inspect.signature(original)

        @wraps(original)
        def log(client: Any, *args: Any, **kwargs: Any) -> Any:
            call = signature.bind(client, *args, **kwargs)
            arguments = call.arguments
            run_id = arguments["run_id"]
            if run_id not in self._parameters:
                return original(client, *args, **kwargs)
            if original.__name__ == "log_param":
                arguments["value"] = self._first_value(client, arguments, arguments["key"], arguments["value"])
            elif parameters := arguments.get("params"):
                arguments["params"] = [
                    type(each)(each.key, self._first_value(client, arguments, each.key, each.value))
                    for each in parameters
                ]
            result = original(*call.args, **call.kwargs)
            if arguments.get("synchronous") is False and result is not None:
                self._delivery.wait_briefly(result.wait)
            return result

        return log

    def _first_value(self, client: Any, arguments: dict[str, Any], name: str, value: object) -> object:
        """Return the value to log. MLflow refuses to change a parameter, so a new value becomes a tag."""
        run_id = arguments["run_id"]
        first = self._parameters[run_id].get(name, str(value))
        if first == str(value):
            return value
        options = {"synchronous": arguments["synchronous"]} if "synchronous" in arguments else {}
        client.set_tag(run_id, f"muster.latest.{name}", value, **options)
        return first


class _Delivery:
    """Waits for queued values while the server is responsive. A kill loses the queue, and no step is repeated."""

    def __init__(self) -> None:
        self._watcher: threading.Thread | None = None
        self._is_responsive = True

    def wait_briefly(self, wait: Callable[[], None]) -> None:
        """Call ``wait``, which has no timeout, in a thread. An outage delays only the first of its values."""
        is_behind = self._watcher is not None and self._watcher.is_alive()
        if is_behind or int(os.environ.get("MLFLOW_ASYNC_LOGGING_BUFFERING_SECONDS") or 0):
            return
        self._watcher = threading.Thread(target=self._watch, args=(wait,), name="muster-mlflow", daemon=True)
        self._watcher.start()
        if self._is_responsive:
            self._watcher.join(_DELIVERY_TIMEOUT_S)

    def _watch(self, wait: Callable[[], None]) -> None:
        start = time.monotonic()
        # MLflow's queue logs the error.
        with suppress(Exception):
            wait()
        self._is_responsive = time.monotonic() - start < _DELIVERY_TIMEOUT_S


def _find_run(client: Any, experiment: str, key: str) -> Any:
    experiments = [experiment]
    if experiment == _DEFAULT_EXPERIMENT and not launch_plan().is_first:
        # Only the rank that was first at the start may have called `set_experiment`.
        experiments = [each.experiment_id for each in client.search_experiments()]
    runs = client.search_runs(experiments, f"tags.`{_JOB_TAG}` = '{key}'", max_results=1)
    return runs[0] if runs else None
