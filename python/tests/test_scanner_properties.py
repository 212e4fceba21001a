"""Changes one leaf of a random object graph during training, which must then be restored or named in a warning."""

import unittest
from collections import Counter

import muster
import object_graphs
import pytest
import torch
from restart_simulation import run_program
from test_attributes import Trainer
from torch import nn

STEP_OF_CHANGE = 2


class Changing(Trainer):
    muster_local = ("graph",)

    def __init__(self, seed):
        super().__init__()
        self.graph = object_graphs.build(seed)
        self.subject = self.graph.root
        self.bystander = object_graphs.build(-1 - seed).root

    def hook(self, step, number):
        if number + 1 == STEP_OF_CHANGE:
            self.graph.change(self.subject)

    def result(self):
        return self.graph.read(self.subject)


def train_in_plain_loop(seed):
    graph = object_graphs.build(seed)
    model = nn.Linear(1, 1)
    # In a list, a layer does not become a part of the model.
    model.subject = [graph.root]
    model.bystander = [object_graphs.build(-1 - seed).root]
    run = muster.Run(model, torch.optim.SGD(model.parameters(), 0.1), shards=1)
    for step in run.steps(count=STEP_OF_CHANGE):
        list(step)
        if run.step + 1 == STEP_OF_CHANGE:
            graph.change(graph.root)
    return graph.read(model.subject[0]), model.subject[0] is graph.root


def leaf_after(seed, has_changed):
    graph = object_graphs.build(seed)
    if has_changed:
        graph.change(graph.root)
    return graph.read(graph.root)


class PropertyTest(unittest.TestCase):
    def test_changed_leaf_is_saved_or_named(self):
        self.check_seeds(range(50))

    @pytest.mark.full
    def test_many_seeds(self):
        self.check_seeds(range(2000))

    def check_seeds(self, seeds):
        outcomes = Counter()
        for seed in seeds:
            with self.subTest(seed=seed, graph=object_graphs.build(seed).description):
                outcomes[self.check_seed(seed)] += 1
        print(dict(outcomes))
        self.assertEqual(set(outcomes), {"saved", "named"})

    def check_seed(self, seed):
        expected = leaf_after(seed, has_changed=True)
        self.assertNotEqual(expected, leaf_after(seed, has_changed=False))
        if warnings := run_program(lambda: train_in_plain_loop(seed))[2]:
            self.assert_names_only_the_subject(warnings)
        else:
            restarted, _, _ = run_program(lambda: train_in_plain_loop(seed), crashes=[STEP_OF_CHANGE])
            self.assertEqual(restarted, (expected, True))
        actual, _, warnings = run_program(lambda: Changing.train(seed, epochs=1)[1], crashes=[STEP_OF_CHANGE])
        if warnings:
            self.assert_names_only_the_subject(warnings)
            return "named"
        self.assertEqual(actual, expected)
        return "saved"

    def assert_names_only_the_subject(self, warnings):
        self.assertEqual(len(warnings), 1, warnings)
        self.assertIn(".subject", warnings[0])
        self.assertNotIn("bystander", warnings[0])
