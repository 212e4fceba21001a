"""Tests that a script behaves the same whether or not it is forked from a preloaded interpreter."""

from launcher import LauncherTest

# There may be no GPU, so this fakes a module that initializes CUDA, and PyTorch's bad-fork check.
INITIALIZES_CUDA = """
import os, sys, types
pid = os.getpid()
sys.modules["torch.cuda"] = types.SimpleNamespace(_is_in_bad_fork=lambda: os.getpid() != pid)
"""


class PreloadTest(LauncherTest):
    def test_variables_that_a_script_sets_first_reach_the_import_of_torch(self):
        # A stand-in that reads a variable on import, as PyTorch does.
        torch = "import os\nsetting = os.environ.get('SETTING')"
        script = "import os\nos.environ['SETTING'] = 'on'\nimport torch\nprint('setting', torch.setting)"
        launcher = self.launch(self.folder(main=script, torch=torch))
        self.assertEqual(launcher.wait(), 0, launcher.read())
        self.assertIn("setting on", launcher.read())

    def test_variables_that_the_source_does_not_show_reach_the_import_of_torch(self):
        torch = "import os\nsetting = os.environ.get('SETTING')"
        installed = self.folder(configure="import os\nos.environ['SETTING'] = 'on'")
        script = "__import__('config' + 'ure')\nimport torch\nprint('setting', torch.setting)"
        launcher = self.launch(self.folder(main=script, torch=torch), PYTHONPATH=str(installed))
        self.assertEqual(launcher.wait(), 0, launcher.read())
        self.assertIn("sets SETTING before it imports torch", launcher.read())
        self.assertIn("setting on", launcher.read())

    def test_folder_that_a_package_puts_first_restarts_only_if_it_hides_a_preloaded_module(self):
        script = "print('first line', flush=True)\n__import__('config' + 'ure')\nimport torch\nprint(torch.helper.kind)"
        for vendored, kind, num_starts in [("helper", "vendored", 2), ("unrelated", "installed", 1)]:
            vendor = self.folder(**{vendored: "kind = 'vendored copy'"})
            configure = f"import sys\nsys.path.insert(0, {str(vendor)!r})"
            installed = self.folder(configure=configure, helper="kind = 'installed copy'")
            launcher = self.launch(self.folder(main=script, torch="import helper"), PYTHONPATH=str(installed))
            self.assertEqual(launcher.wait(), 0, launcher.read())
            self.assertIn(f"{kind} copy", launcher.read())
            self.assertEqual(launcher.read().count("first line"), num_starts, launcher.read())

    def test_variable_that_lightning_sets_on_import_causes_no_second_start(self):
        installed = self.folder(configure="import os\nos.environ['PYTORCH_NVML_BASED_CUDA_CHECK'] = '1'")
        script = "print('first line', flush=True)\n__import__('config' + 'ure')\nimport torch"
        launcher = self.launch(self.folder(main=script, torch=""), PYTHONPATH=str(installed))
        self.assertEqual(launcher.wait(), 0, launcher.read())
        self.assertEqual(launcher.read().count("first line"), 1, launcher.read())
        self.assertNotIn("without preloading", launcher.read())

    def test_module_that_initializes_cuda_is_not_preloaded(self):
        script = "import sys, engine\nprint('bad fork', sys.modules['torch.cuda']._is_in_bad_fork())"
        launcher = self.launch(self.folder(main=script, engine=INITIALIZES_CUDA), "--preload", "engine")
        self.assertEqual(launcher.wait(), 0, launcher.read())
        self.assertIn("bad fork False", launcher.read())
        self.assertIn("importing engine initializes CUDA", launcher.read())

    def test_failed_import_shows_its_first_error(self):
        # PyTorch refuses a second import in the same way.
        torch = "import sys\nassert not hasattr(sys, 'tried')\nsys.tried = True\nraise OSError('no library')"
        launcher = self.launch(self.folder(main="import torch", torch=torch), "--max-restarts=0")
        self.assertEqual(launcher.wait(), 1, launcher.read())
        self.assertIn("OSError: no library", launcher.read())

    def test_output_is_not_buffered(self):
        folder = self.folder(main="import os, torch\nprint('last words')\nos._exit(0)", torch="")
        launcher = self.launch(folder, PYTHONUNBUFFERED="")
        self.assertEqual(launcher.wait(), 0, launcher.read())
        self.assertIn("last words", launcher.read())
