"""Tests that a replica group resumes from a checkpoint that an earlier release stored."""

from released_case import ReleasedTest


class ReleasedGroupTest(ReleasedTest):
    def test_interrupted_group_resumes(self) -> None:
        self.assert_resumes("sharded", self.open_job("torch2", "sharded"))
