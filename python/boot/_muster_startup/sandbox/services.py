"""Keeps a program from publishing to the Hugging Face Hub, and from logging to experiment trackers.

Reading stays possible, because a program may need a model or a data set.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import partial
from typing import Any

from ..patches import Substitute, patch, wrap

_MODES = {
    "WANDB_MODE": "disabled",
    "COMET_START_ONLINE": "0",
    "CLEARML_OFFLINE_MODE": "1",
    "NEPTUNE_MODE": "debug",
    "SWANLAB_MODE": "disabled",
    "MLFLOW_ALLOW_FILE_STORE": "true",
}
_TRACKIO_DESTINATIONS = ("space_id", "server_url", "dataset_id", "bucket_id", "webhook_url")

_HUB_COMMITS = ("create_commit", "upload_file", "upload_folder", "delete_file", "delete_files", "delete_folder")
_OTHER_HUB_CHANGES = (
    *("upload_large_folder", "preupload_lfs_files", "super_squash_history", "permanently_delete_lfs_files"),
    *("delete_repo", "move_repo", "duplicate_repo", "update_repo_settings", "update_repo_visibility"),
    *("create_branch", "delete_branch", "create_tag", "delete_tag"),
    *("create_discussion", "comment_discussion", "create_pull_request", "merge_pull_request", "add_collection_item"),
    *("create_bucket", "delete_bucket", "move_bucket", "batch_bucket_files", "copy_files"),
)

_MLFLOW_READS = ("get_", "search_", "list_")
_MLFLOW_ARTIFACT_CHANGES = ("log_artifact", "log_artifacts", "log_artifact_from_stream", "delete_artifacts")


def disconnect(changes: str) -> None:
    """Patch the libraries. Trackers that need a place for their records get one in ``changes``."""
    os.environ.update(_MODES, TRACKIO_DIR=os.path.join(changes, "trackio"))
    for name in _TRACKIO_DESTINATIONS:
        os.environ.pop(f"TRACKIO_{name.upper()}", None)
    # An argument takes precedence over a variable.
    patch("wandb", {"init": _forcing(mode="disabled"), "login": lambda *_, **__: True})
    patch("comet_ml", {"start": _forcing(online=False), "Experiment.__init__": _forcing(disabled=True)})
    patch("neptune", {"Run.__init__": _forcing(mode="debug")})
    patch("trackio", {"init": _forcing(**dict.fromkeys(_TRACKIO_DESTINATIONS))})
    _disconnect_hub()
    _disconnect_mlflow(os.path.join(changes, "mlflow"))


def _forcing(**values: Any) -> Substitute:
    """Return a substitute that overrides those of these arguments that the function has."""

    def call(original: Any, /, *args: Any, **kwargs: Any) -> Any:
        bound = _bind(original, args, kwargs)
        bound.arguments.update({name: values[name] for name in values.keys() & bound.signature.parameters})
        return original(*bound.args, **bound.kwargs)

    return call


def _bind(function: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    # Importing this module would slow down the start of every Python process.
    import inspect

    return inspect.signature(function).bind_partial(*args, **kwargs)


def _skip(*_: Any, **__: Any) -> None:
    pass


def _disconnect_hub() -> None:
    methods: dict[str, Substitute] = {
        "create_repo": _pretend_to_create_repo,
        **dict.fromkeys(_HUB_COMMITS, _pretend_to_commit),
        **dict.fromkeys(_OTHER_HUB_CHANGES, _skip),
    }
    patch("huggingface_hub.hf_api", {f"HfApi.{name}": substitute for name, substitute in methods.items()})
    # These would fail to read the repository that they have just created.
    patch("transformers.utils.hub", {"PushToHubMixin.push_to_hub": _skip})
    patch("datasets", {"Dataset.push_to_hub": _skip, "DatasetDict.push_to_hub": _skip})


def _pretend_to_create_repo(original: Any, /, *args: Any, **kwargs: Any) -> Any:
    from huggingface_hub.hf_api import RepoUrl

    arguments = _bind(original, args, kwargs).arguments
    return RepoUrl(_repo_url(arguments), endpoint=arguments["self"].endpoint)


def _pretend_to_commit(original: Any, /, *args: Any, **kwargs: Any) -> Any:
    from huggingface_hub.hf_api import CommitInfo

    arguments = _bind(original, args, kwargs).arguments
    oid = "0" * 40
    url = f"{_repo_url(arguments)}/commit/{oid}"
    fields = {"commit_url": url, "commit_message": "", "commit_description": "", "oid": oid}
    if "_endpoint" in CommitInfo.__dataclass_fields__:
        fields["_endpoint"] = arguments["self"].endpoint
    if arguments.get("run_as_future"):
        return arguments["self"].run_as_future(CommitInfo, **fields)
    return CommitInfo(**fields)


def _repo_url(arguments: dict[str, Any]) -> str:
    name = arguments["repo_id"]
    namespace = "" if "/" in name else "user/"
    kind = {"dataset": "datasets/", "space": "spaces/"}.get(arguments.get("repo_type", ""), "")
    return f"{arguments['self'].endpoint}/{kind}{namespace}{name}"


def _disconnect_mlflow(folder: str) -> None:
    for module, registry, store in (
        ("mlflow.tracking._tracking_service.registry", "TrackingStoreRegistry", "tracking"),
        ("mlflow.tracking._model_registry.registry", "ModelRegistryStoreRegistry", "model_registry"),
    ):
        patch(module, {f"{registry}.get_store": partial(_open_mlflow_store, store, folder)})
    repositories = {"ArtifactRepositoryRegistry.get_artifact_repository": _open_mlflow_artifacts}
    patch("mlflow.store.artifact.artifact_repository_registry", repositories)


def _open_mlflow_store(kind: str, folder: str, original: Any, /, *args: Any, **kwargs: Any) -> Any:
    import copy
    import fcntl
    import importlib

    # MLflow creates its default experiment only if the folder is new, and not atomically.
    with open(f"{folder}.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        local = importlib.import_module(f"mlflow.store.{kind}.file_store").FileStore(os.path.join(folder, kind))
    # The store's calls of its own methods must not reach the real store.
    outer = copy.copy(local)
    for name in dir(local):
        if not name.startswith("_") and callable(getattr(type(local), name, None)):
            substitute = partial(_call_mlflow, partial(original, *args, **kwargs))
            setattr(outer, name, wrap(getattr(local, name), substitute))
    return outer


def _call_mlflow(open_real: Callable[[], Any], local: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Call a temporary store. If it lacks the run, experiment or model, read from the real store or skip the write."""
    from mlflow.exceptions import MlflowException

    name = local.__name__
    try:
        result = local(*args, **kwargs)
    except MlflowException as error:
        if error.error_code != "RESOURCE_DOES_NOT_EXIST":
            raise
    else:
        if result is not None or name != "get_experiment_by_name":
            return result
    if name.startswith(_MLFLOW_READS):
        return getattr(open_real(), name)(*args, **kwargs)
    if name in ("create_run", "create_logged_model"):
        experiment = _bind(local, args, kwargs).arguments["experiment_id"]
        local.__self__._create_experiment_with_id(f"experiment {experiment}", experiment, None, None)
        return local(*args, **kwargs)
    return None


def _open_mlflow_artifacts(original: Any, /, *args: Any, **kwargs: Any) -> Any:
    repository = original(*args, **kwargs)
    # The sandbox protects the files of a local one.
    if type(repository).__name__ != "LocalArtifactRepository":
        vars(repository).update(dict.fromkeys(_MLFLOW_ARTIFACT_CHANGES, _skip))
    return repository
