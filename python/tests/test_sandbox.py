"""Tests that ``muster check``, ``bench``, ``replay`` and ``diff`` leave the real files as they are."""

import os
import shlex
import shutil
import subprocess
import sys
import unittest
from pathlib import Path

import pytest
from launcher import LONG_DETECT, MUSTER, TIMEOUT_S, LauncherTest
from replay_case import contents
from warm_python import warm_python

TESTS = Path(__file__).resolve().parent
USER = 54321
OTHER_GROUP = 54322
AS_USER = ["setpriv", f"--reuid={USER}", f"--regid={USER}", f"--groups={OTHER_GROUP}"]
# As in a container.
WITHOUT_MOUNTS = ["setpriv", "--bounding-set=-sys_admin"]
NO_OVERLAY = "no overlay can be mounted"

needs_root = unittest.skipUnless(os.geteuid() == 0, "changing the user or the capabilities needs root")


class SandboxTest(LauncherTest):
    def setUp(self):
        self.root = self.folder()
        self.project = self.root / "project"
        self.kept = self.root / "kept"
        for name in ("project/a/a/a", "project/a/b", "project/b/c/a", "outputs/checkpoint-real/weights", "kept/old"):
            (self.root / name).parent.mkdir(parents=True, exist_ok=True)
            (self.root / name).write_text(name)
        for name in ("home", "tmp"):
            (self.root / name).mkdir()
        self.environment = os.environ | {
            "PYTHONPATH": f"{TESTS.parent}:{os.environ.get('PYTHONPATH', '')}",
            "HOME": str(self.root / "home"),
            "TMPDIR": str(self.root / "tmp"),
            "MUSTER_STATE": str(self.root / "state"),
        }

    def muster(self, *arguments, code=0, prefix=()):
        options = {"cwd": self.project, "env": self.environment, "timeout": 5 * TIMEOUT_S}
        result = subprocess.run([*prefix, MUSTER, *arguments], capture_output=True, text=True, **options)
        self.assertEqual(result.returncode, code, result.stdout + result.stderr)
        return result.stdout + result.stderr

    def trial(self, *arguments, **options):
        """Return the output of a command that must change no file, and leave none behind."""
        folders = [self.root / name for name in ("project", "outputs", "state", "tmp")]
        before = [contents(folder) for folder in folders]
        output = self.muster(*arguments, **options)
        self.assertEqual([contents(folder) for folder in folders], before)
        return output

    def shell(self, script, prefix=()):
        """Run a script in a sandbox. It does not train, so the command then fails."""
        return self.trial("bench", "--writable=../kept", "sh", "-ec", script, code=2, prefix=prefix)

    def give_to_user(self, group):
        for path in [self.root, *self.root.rglob("*")]:
            os.chown(path, USER, group)
        if subprocess.run([*AS_USER, "test", "-x", MUSTER, "-a", "-x", sys.executable, "-a", "-r", TESTS]).returncode:
            self.skipTest("an ordinary user cannot read this checkout")

    def assert_files_behave_as_real_ones(self, prefix=()):
        # Each process continues with the files of the one before it.
        operations = shlex.join([sys.executable, str(TESTS / "file_operations.py")])
        script = f"for seed in ${{SEEDS:-1 2 3}}; do {operations} $seed; done"
        copy = shutil.copytree(self.project, self.root / "copy")
        expected = subprocess.run(["sh", "-ec", script], cwd=copy, capture_output=True, text=True, check=True).stdout
        output = self.shell(f"{script} > ../kept/results", prefix)
        self.assertIn("without training", output)
        self.assertEqual((self.kept / "results").read_text().splitlines(), expected.splitlines())
        return output

    def test_python_sees_its_changes(self):
        self.assert_files_behave_as_real_ones()

    @needs_root
    def test_python_sees_its_changes_without_overlays(self):
        self.assertIn(NO_OVERLAY, self.assert_files_behave_as_real_ones(WITHOUT_MOUNTS))

    @needs_root
    def test_python_sees_its_changes_as_an_ordinary_user(self):
        self.give_to_user(USER)
        self.assert_files_behave_as_real_ones(AS_USER)

    @needs_root
    def test_python_sees_its_changes_in_the_folders_of_another_group(self):
        self.give_to_user(OTHER_GROUP)
        self.assert_files_behave_as_real_ones(AS_USER)

    def test_shell_commands_see_their_changes(self):
        (self.project / "out").symlink_to("../outputs")
        prefix = AS_USER if os.geteuid() == 0 else ()
        if prefix:
            self.give_to_user(USER)
        script = "rm -r out/*; mv a out/moved; echo log > out/log; chmod 0 b; ls out > ../kept/old"
        if NO_OVERLAY in self.shell(script, prefix):
            self.skipTest("this machine allows no overlays")
        self.assertEqual((self.kept / "old").read_text().split(), ["log", "moved"])

    @needs_root
    def test_shell_commands_are_refused_without_overlays(self):
        if "no Landlock" in self.shell("true", WITHOUT_MOUNTS):
            self.skipTest("this kernel has no Landlock")
        self.assertIn("with --writable", self.shell("rm -r a", WITHOUT_MOUNTS))

    def test_tracker_is_turned_off_even_if_it_was_imported_first(self):
        (self.kept / "wandb.py").write_text("def init(project, mode=None): print(mode)")
        program = "from wandb import init; import muster; init('runs', 'online')"
        # Without the sandbox's entry in PYTHONPATH, only `import muster` can patch the tracker.
        python = ["env", f"PYTHONPATH={self.kept}:{TESTS.parent}", warm_python(), "-c", program]
        self.shell(f"{shlex.join(python)} > ../kept/mode")
        self.assertEqual((self.kept / "mode").read_text(), "disabled\n")

    def test_writable_must_be_a_folder(self):
        self.assertIn("--writable a/b: ", self.trial("check", "--writable=a/b", "true", code=2))

    @pytest.mark.full
    def test_ranks_and_restarts_share_files_and_each_run_starts_from_the_real_ones(self):
        # This interpreter is not a descendant of the command, so no overlay protects the files.
        command = [warm_python(), TESTS / "sandboxed_loop.py", "../outputs"]
        self.assertNotIn("skipped", self.trial("check", "--steps=4", *command))

    @pytest.mark.full
    def test_finished_run_is_unchanged_by_trials(self):
        command = ["--", sys.executable, TESTS / "sandboxed_loop.py", self.root / "outputs"]
        self.trial("bench", "--warmup=2", "--steps=1", "--shards=2", *command)
        command[1] = warm_python()
        self.muster("run", LONG_DETECT, "--name=job", "--shards=2", *command)
        self.assertIn("bitwise identical", self.trial("replay", "job", "--step=2"))
