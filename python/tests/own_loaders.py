"""Loaders with their own iteration, which behave like those of MONAI, PyTorch Geometric, timm and others."""

import queue
import random
import threading
from itertools import islice

import torch
from torch.utils.data import DataLoader


class Scaling(DataLoader):
    def __iter__(self):
        for inputs, labels in super().__iter__():
            yield inputs / 4, labels


class Threaded(DataLoader):
    """Reads in a background thread and repeats each batch, like MONAI's ``ThreadDataLoader``."""

    def __init__(self, *args, repeats=1, **options):
        super().__init__(*args, **options)
        self.repeats = repeats

    def __iter__(self):
        batches = queue.Queue(2)
        source = super().__iter__()

        def fill():
            for batch in source:
                batches.put(batch)
            batches.put(None)

        threading.Thread(target=fill, daemon=True).start()
        while (batch := batches.get()) is not None:
            yield from [batch] * self.repeats


class Filtering(DataLoader):
    """Collates only indices, and looks up their rows in its iterator, like PyTorch Geometric's ``NodeLoader``."""

    def __init__(self, data, batch_size, **options):
        super().__init__(range(len(data)), batch_size, collate_fn=self.sample, **options)
        self.data = data

    def sample(self, nodes):
        return nodes

    def _get_iterator(self):
        return map(self.data.__getitem__, super()._get_iterator())


class Wrapper:
    def __init__(self, loader):
        self.loader = loader

    def __len__(self):
        return len(self.loader)

    def __iter__(self):
        for inputs, labels in self.loader:
            yield inputs.to("cpu"), labels


class Prefetching(Wrapper):
    """Normalizes in place and stays one batch ahead, like timm's ``PrefetchLoader``."""

    erasing = 0.0

    def __iter__(self):
        ready = []
        for inputs, labels in self.loader:
            inputs.sub_(1).div_(3)
            if random.random() < self.erasing:
                inputs[0].normal_()
            yield from ready
            ready = [(inputs, labels)]
        yield from ready


class Endless(Wrapper):
    """Takes each epoch from an iterator that outlasts it, like timm's ``MultiEpochsDataLoader``."""

    batches = None

    def __len__(self):
        return 3

    def __iter__(self):
        self.batches = self.batches or self._repeat()
        return islice(self.batches, len(self))

    def _repeat(self):
        while True:
            yield from self.loader


class Started(Endless):
    """Creates that iterator in its constructor."""

    def __init__(self, loader):
        super().__init__(loader)
        self.batches = self._repeat()


class Caching(Wrapper):
    """Replays its first epoch, like PyTorch Geometric's ``CachedLoader``."""

    def __init__(self, loader):
        super().__init__(loader)
        self.cache = []

    def __iter__(self):
        if not self.cache:
            self.cache.extend(self.loader)
        return iter(self.cache)


class Noisy(Wrapper):
    def __init__(self, loader):
        super().__init__(loader)
        self.noise = torch.Generator().manual_seed(1)

    def __iter__(self):
        for inputs, labels in self.loader:
            yield inputs + torch.randn(inputs.shape, generator=self.noise), labels


class Slicing:
    """Is its own iterator, and has no ``DataLoader`` inside."""

    def __init__(self, data, batch_size):
        self.tensors = data.tensors
        self.batch_size = batch_size

    def __iter__(self):
        self.end = 0
        return self

    def __next__(self):
        if self.end >= len(self.tensors[0]):
            raise StopIteration
        self.end += self.batch_size
        return [tensor[self.end - self.batch_size : self.end] for tensor in self.tensors]


class ChangingLater(DataLoader):
    """Counts its epochs, and differs from a plain loader only from the third."""

    epoch = 0

    def __iter__(self):
        self.epoch += 1
        for inputs, labels in super().__iter__():
            yield (-inputs if self.epoch > 2 else inputs), labels


class Shortened(DataLoader):
    def __iter__(self):
        return islice(super().__iter__(), len(self) - 1)


class Skipping(DataLoader):
    """Leaves out the batches that have only the last class."""

    def __iter__(self):
        return (batch for batch in super().__iter__() if batch[1].min() < 2)


class Rotating(DataLoader):
    """Changes its dataset before each epoch."""

    def __iter__(self):
        self.dataset.tensors = tuple(tensor.roll(1, 0) for tensor in self.dataset.tensors)
        return super().__iter__()
