"""Other libraries' private names and patches stay in the ``_internals`` modules, which verify them."""

import runpy
import tempfile
import unittest
from contextlib import contextmanager
from pathlib import Path
from unittest import mock

import torch
from internals_search import PACKAGE, Search
from muster._internals import pytorch
from muster._internals.pytorch import TORCH
from torch import nn

OFFENDING = """
import torch
from torch._hidden import helper

class Own:
    def __init__(self, other, tensor):
        self._own = other._own
        self._version = tensor._version
        tensor._unknown = getattr(tensor, "_by_name")
        torch.rand = helper
        setattr(torch.nn, "Linear", helper)
"""


class LayoutTest(unittest.TestCase):
    def test_private_names_and_patches_are_only_in_their_modules(self):
        search = Search(PACKAGE)
        found = [f"{file}:{line}: {name}" for file, line, name in sorted(search.names | search.patches)]
        if found:
            self.fail("\n".join(["declare these in an _internals module:", *found]))

    def test_search_finds_each_kind_of_use(self):
        with tempfile.TemporaryDirectory() as folder:
            Path(folder, "module.py").write_text(OFFENDING)
            search = Search(Path(folder))
        self.assertEqual({name for _, _, name in search.names}, {"_hidden", "_version", "_unknown", "_by_name"})
        self.assertEqual(len(search.patches), 2)


class VerificationTest(unittest.TestCase):
    @contextmanager
    def assert_missing(self, name):
        with self.assertRaises(ImportError) as caught:
            yield
        self.assertIn(f"torch {torch.__version__} does not have {name},", str(caught.exception))

    def test_import_names_the_version_that_lacks_a_name(self):
        with mock.patch.dict(vars(nn.modules.batchnorm)), self.assert_missing("torch.nn.modules.batchnorm._NormBase"):
            del nn.modules.batchnorm._NormBase
            runpy.run_path(pytorch.__file__)

    def test_declarations_are_verified_at_once(self):
        for declare in (TORCH.field, TORCH.method, TORCH.function, TORCH.patch):
            with self.assert_missing("Linear._gone"):
                declare("_gone", of=nn.Linear)
        with self.assert_missing("torch._gone.module"):
            TORCH.find("torch._gone.module", "name")

    def test_name_of_an_optional_feature_is_verified_on_use(self):
        field = TORCH.field("_gone")
        for use in (field, TORCH.method("_gone"), lambda owner: field.set(owner, 1)):
            with self.assert_missing("Identity._gone"):
                use(nn.Identity())

    def test_field_that_a_base_class_creates_is_found(self):
        self.assertEqual(TORCH.field("_buffers", of=nn.Identity)(nn.Identity()), {})

    def test_patch_is_removed_after_an_error(self):
        original = torch.multinomial
        with self.assertRaises(KeyError), pytorch.MULTINOMIAL.installed(print):
            self.assertIs(torch.multinomial, print)
            raise KeyError
        self.assertIs(torch.multinomial, original)
