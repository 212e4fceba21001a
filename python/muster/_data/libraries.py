"""The streaming libraries whose ``state_dict`` does not have the usual meaning. Importing this module imports none."""

import sys
from typing import Any

from torch.utils.data import DataLoader

from muster._data.samples import set_epoch, unwrap_all


def is_counted(dataset: object) -> bool:
    """Return whether a dataset can seek to a number of samples. Such a dataset is reproducible."""
    return _is_mosaic(dataset) or _is_instance(dataset, "litdata", "StreamingDataset")


def is_counted_in_workers(dataset: object) -> bool:
    """Return whether a dataset can also seek if the workers of a plain ``DataLoader`` read it."""
    return _is_mosaic(dataset)


def seek_counted(dataset: Any, epoch: int, num_samples: int) -> None:
    """Make the next iteration over a dataset leave out the first samples of an epoch."""
    if _is_mosaic(dataset):
        # Its state counts the samples of all ranks, among which it divides them.
        world = sys.modules["streaming.base.world"].World.detect()
        num_readers = world.num_ranks // (dataset.replication or 1)
        state = dataset.state_dict(num_samples * num_readers, from_beginning=True)
        dataset.load_state_dict({**state, "epoch": epoch})
        dataset.next_epoch = epoch
        return
    dataset.reset_state_dict()
    dataset.set_epoch(epoch)
    if num_samples:
        dataset.load_state_dict(dataset.state_dict(num_samples, num_workers=1, batch_size=dataset.batch_size))


def only_counts(loader: object) -> bool:
    """Return whether a loader's own iteration only counts the samples of a dataset that can seek to that number."""
    kinds = [_find(package, "StreamingDataLoader") for package in ("litdata", "streaming")]
    return type(loader) in kinds and isinstance(loader, DataLoader) and is_counted(loader.dataset)


def omits_buffer(stream: object) -> bool:
    """Return whether a stream has a shuffle buffer of Hugging Face Datasets, which is not part of its state."""
    return any("BufferShuffled" in type(part).__name__ for part in unwrap_all(stream))


def set_stream_epoch(stream: Any, epoch: int) -> None:
    """Call ``set_epoch`` on the parts of a stream whose initial state has just been saved or loaded."""
    if _is_instance(stream, "litdata", "StreamingDataLoader"):
        # It gives its dataset the epoch. Another number would end up in its next state.
        return
    is_stateful_loader = _is_instance(stream, "torchdata.stateful_dataloader", "StatefulDataLoader")
    if epoch and is_stateful_loader and any(hasattr(part, "set_epoch") for part in unwrap_all(stream)):
        # Its `state_dict` applies a loaded state, and starts the workers with the old epoch. An empty state stops them.
        stream.state_dict()
        stream.load_state_dict({})
    set_epoch(stream, epoch)


def set_epoch_counters(stream: Any, epoch: int) -> None:
    """Prepare the stages of a WebDataset that count its iterations, such as ``detshuffle``, for an epoch."""
    if _is_instance(stream, "webdataset", "DataPipeline"):
        for stage in stream.pipeline:
            if isinstance(getattr(stage, "epoch", None), int):
                stage.epoch = epoch - 1


def _is_mosaic(dataset: object) -> bool:
    return _is_instance(dataset, "streaming", "StreamingDataset")


def _is_instance(value: object, package: str, name: str) -> bool:
    kind = _find(package, name)
    return kind is not None and isinstance(value, kind)


def _find(package: str, name: str) -> type | None:
    kind = getattr(sys.modules.get(package), name, None)
    # A program may have its own module of that name.
    is_original = isinstance(kind, type) and kind.__module__.startswith(f"{package}.")
    return kind if is_original else None
