"""Makes MLflow continue the job's run. The server chooses the ids of runs, so the job's is found by a tag."""

import inspect
from collections.abc import Callable
from functools import wraps
from typing import Any

from muster._host.launcher import starts_as_first_rank
from muster._internals import others
from muster._trackers.job import JOB

_JOB_TAG = "muster.job"
_PARENT_TAG = "mlflow.parentRunId"
_DEFAULT_EXPERIMENT = "0"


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
                arguments["value"] = self._first_value(client, run_id, arguments["key"], arguments["value"])
            elif parameters := arguments.get("params"):
                arguments["params"] = [
                    type(each)(each.key, self._first_value(client, run_id, each.key, each.value)) for each in parameters
                ]
            if arguments.get("synchronous") is not False:
                return original(*call.args, **call.kwargs)
            # A queued value is lost if the process is killed, and its step is not repeated.
            from mlflow.utils.async_logging.run_operations import RunOperations

            arguments["synchronous"] = True
            try:
                original(*call.args, **call.kwargs)
            except Exception:
                # The caller does not expect an error. The queue tries again, and logs it.
                arguments["synchronous"] = False
                return original(*call.args, **call.kwargs)
            return RunOperations([])

        return log

    def _first_value(self, client: Any, run_id: str, name: str, value: object) -> object:
        """Return the value to log. MLflow refuses to change a parameter, so a new value becomes a tag."""
        first = self._parameters[run_id].get(name, str(value))
        if first == str(value):
            return value
        client.set_tag(run_id, f"muster.latest.{name}", value)
        return first


def _find_run(client: Any, experiment: str, key: str) -> Any:
    experiments = [experiment]
    if experiment == _DEFAULT_EXPERIMENT and not starts_as_first_rank():
        # Only the rank that was first at the start may have called `set_experiment`.
        experiments = [each.experiment_id for each in client.search_experiments()]
    runs = client.search_runs(experiments, f"tags.`{_JOB_TAG}` = '{key}'", max_results=1)
    return runs[0] if runs else None
