"""An adapter takes its mode from the launch plan once, and its ``LaunchMode`` has the behaviour that differs."""

import ast
import unittest

from internals_search import PACKAGE, nodes, parse

ADAPTERS = (
    "_adapt",
    "_adapter",
    "accelerate",
    "lightning",
    "pytorch_lightning",
    "sentence_transformers",
    "transformers",
    "trl",
)
MODE_FIELDS = ("adapted_replicas", "is_in_group")

# The files that may read the mode, and how often they do.
READERS = {
    # These run when a trainer, its arguments or an accelerator are constructed.
    "_adapt/deepspeed/arguments.py": 1,
    "accelerate/_options.py": 1,
    "lightning/_mode.py": 2,
    "transformers/_mode.py": 2,
    # These patch a library on import.
    "_adapt/__init__.py": 1,
    "accelerate/_process.py": 1,
    "lightning/_stock.py": 1,
    "transformers/_process.py": 1,
    # These have no trainer: the roles of the process, and the wording of errors.
    "_adapter/main_process.py": 1,
    "_adapter/refusals.py": 1,
    "lightning/_support.py": 1,
}


class ReaderTest(unittest.TestCase):
    def test_only_the_listed_files_read_the_mode(self):
        found = {}
        for adapter in ADAPTERS:
            for path, tree in parse(PACKAGE, f"{adapter}/**/*.py").items():
                if count := sum(node.attr in MODE_FIELDS for node in nodes(tree, ast.Attribute)):
                    found[path.as_posix()] = count
        self.assertEqual(found, READERS, "add a method to the adapter's LaunchMode, or pass the value in")
