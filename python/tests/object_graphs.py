"""Builds random graphs of Python objects, in which one leaf can be changed and read."""

import argparse
import array
import itertools
import random
import threading
from collections import OrderedDict, UserDict, defaultdict, deque, namedtuple
from dataclasses import dataclass
from functools import partial
from types import SimpleNamespace

import numpy as np
import torch
from torch import nn


class Plain:
    def method(self):
        pass


class Slotted:
    __slots__ = ("held", "other")


class Mixed(Slotted):
    """Has both slots and a ``__dict__``."""


@dataclass
class Record:
    held: object = None


class Labeled(dict):
    pass


Pair = namedtuple("Pair", ["first", "second"])


@dataclass
class Graph:
    root: object
    # These take the root, because restoring a state may replace any object below it.
    change: object
    read: object
    description: str


def build(seed):
    """Return the same graph in every call with one seed."""
    rng = random.Random(seed)
    create_leaf = rng.choice(LEAVES)
    value, change, read = create_leaf(rng)
    getters = []
    names = [create_leaf.__name__]
    for _ in range(rng.randrange(7)):
        wrap = rng.choice(HOLDERS)
        value, getter = wrap(rng, value)
        getters.insert(0, getter)
        names.insert(0, type(value).__name__)

    def find(root):
        for getter in getters:
            root = getter(root)
        return root

    return Graph(value, lambda root: change(find(root)), lambda root: read(find(root)), " > ".join(names))


def _length(rng):
    return rng.choice([1, 3, 65, 300])


def _bystander(rng):
    """Return a value that never changes."""
    return rng.choice([int, dict, Plain, threading.Lock, partial(torch.ones, 3), partial(random.Random, 1)])()


def _create_object(rng):
    library_objects = [partial(torch.distributions.Normal, 0.0, 1.0), nn.Identity, argparse.Namespace, UserDict]
    holder = rng.choice([Plain, Slotted, Mixed, Record, Labeled, SimpleNamespace, *library_objects])()
    # Some objects refer to themselves.
    holder.other = holder if rng.random() < 0.1 and not isinstance(holder, nn.Module) else _bystander(rng)
    return holder


def in_object(rng, value):
    holder = _create_object(rng)
    holder.held = value
    return holder, lambda holder: holder.held


def in_sequence(rng, value):
    items = [[number] for number in range(_length(rng))]
    index = rng.randrange(len(items))
    items[index] = value
    return rng.choice([list, tuple, deque])(items), lambda items: items[index]


def in_mapping(rng, value):
    items, _ = in_sequence(rng, None)
    mapping = rng.choice([dict, OrderedDict, partial(defaultdict, list)])(enumerate(items))
    key = rng.choice([rng.randrange(len(items)), "name", (1, 2)])
    mapping[key] = value
    return mapping, lambda mapping: mapping[key]


def in_wrapper(rng, value):
    holder = Plain()
    holder.held = value
    return rng.choice(
        [
            (Pair(_bystander(rng), value), lambda pair: pair[1]),
            (lambda: value, lambda function: function()),
            (partial(print, value), lambda function: function.args[0]),
            (holder.method, lambda method: method.__self__.held),
        ]
    )


def scalar(rng):
    holder = _create_object(rng)
    holder.held, new = rng.choice([(0, 1), (1.0, 2.6592), ("a", "b"), (None, True), (1, 1.0)])
    return holder, lambda holder: setattr(holder, "held", new), lambda holder: repr(holder.held)


def item(rng):
    create = rng.choice([list, deque, bytearray, np.array, partial(array.array, "q")])
    items = create([0] * 10 * _length(rng))
    index = rng.randrange(len(items))
    return items, lambda items: items.__setitem__(index, 7), lambda items: int(items[index])


def member(rng):
    return set(range(_length(rng))), lambda members: members.symmetric_difference_update({0, -1}), sorted


def tensor(rng):
    dtype = rng.choice([torch.float32, torch.float64, torch.bfloat16, torch.int64, torch.bool])
    values = torch.zeros(_length(rng), _length(rng), dtype=dtype)
    if rng.random() < 0.3:
        values = values.t()
    index = tuple(rng.randrange(size) for size in values.shape)
    # A change through `.data` leaves the version counter as it is.
    return values, lambda values: values.data[index].fill_(1), lambda values: float(values[index])


def parameter(rng):
    layer = nn.Embedding.from_pretrained(torch.zeros(_length(rng), 5), freeze=False)
    row = rng.randrange(len(layer.weight))
    return layer, lambda layer: layer.weight.data[row, 0].add_(1), lambda layer: layer.weight[row, 0].item()


def generator(rng):
    value, draw = rng.choice(
        [
            (random.Random(1), lambda own: own.random()),
            (np.random.default_rng(1), lambda own: own.random()),
            (np.random.RandomState(1), lambda own: own.rand()),
            (torch.Generator(), lambda own: torch.rand((), generator=own).item()),
            ((number for number in range(9)), next),
            (np.random.PCG64(1), lambda own: own.random_raw()),
            (np.random.SeedSequence(1), lambda own: own.spawn(1)[0].spawn_key),
            (iter([1, 2, 3]), next),
            (iter(deque([1, 2, 3])), next),
            (itertools.cycle([1, 2, 3]), next),
        ]
    )
    return value, draw, draw


HOLDERS = [in_object, in_object, in_sequence, in_mapping, in_wrapper]
LEAVES = [scalar, item, member, tensor, parameter, generator]
