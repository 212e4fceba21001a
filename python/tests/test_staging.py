"""Tests the folders in which the adapters write a checkpoint before it gets its name."""

import os
import tempfile
import unittest
from pathlib import Path
from unittest import mock

from launch_plans import planned
from muster._adapter.staging import remove_abandoned, staging_folder

PREFIX = ".partial-"


def as_job(submission):
    return planned(submission_id=submission)


class StagingTest(unittest.TestCase):
    def setUp(self):
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.parent = Path(folder.name)

    def crash_while_saving(self):
        if not (child := os.fork()):
            with staging_folder(self.parent, PREFIX):
                os._exit(0)
        os.waitpid(child, 0)
        self.assertEqual(len(os.listdir(self.parent)), 1)

    def test_job_leaves_the_folder_of_a_concurrent_job_alone(self):
        with as_job("a"), staging_folder(self.parent, PREFIX) as first:
            (first / "weights").write_text("a")
            with as_job("b"):
                remove_abandoned(self.parent, PREFIX)
                with staging_folder(self.parent, PREFIX) as second:
                    (second / "weights").write_text("b")
            self.assertEqual((first / "weights").read_text(), "a")
        self.assertEqual(os.listdir(self.parent), [])

    def test_folder_of_a_crashed_process_is_deleted(self):
        with as_job("a"):
            self.crash_while_saving()
        with as_job("b"):
            remove_abandoned(self.parent, PREFIX)
        self.assertEqual(os.listdir(self.parent), [])

    def test_folder_from_another_machine_is_deleted_only_by_its_own_job(self):
        with as_job("a"), mock.patch("socket.gethostname", return_value="elsewhere"):
            self.crash_while_saving()
        for submission, num_left in (("b", 1), ("a", 0)):
            with as_job(submission):
                remove_abandoned(self.parent, PREFIX)
            self.assertEqual(len(os.listdir(self.parent)), num_left)
