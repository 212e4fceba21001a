"""A short test of ``muster rewind`` and ``muster fork``. ``debugging/test_branches.py`` has the others."""

from branch_case import BranchCase


class BranchTest(BranchCase):
    def test_fork_and_rewind_of_a_local_run(self):
        self.check_fork_and_rewind()
        for line, message in [
            ("rewind a --to 13", "choose a step from 0 to 12"),
            ("rewind a --to 3", "pass --from-start"),
            ("rewind b --to 3", "choose a step from 4 to 12"),
            ("rewind a --to 5 --skip 5..6", "pass --to 4"),
            ("rewind a --to 5 --skip 9..13", "ends at step 12"),
            ("rewind a --to 5 --skip 9..7", "not a range"),
            ("rewind x --to 5", '"x"'),
            ("fork a b --step 4", "already exists"),
            ("fork a a --step 4", "already exists"),
            ("fork a ../x --step 4", "name"),
            ("fork a x --step 4 --set model.hidden=[4]", "depends on it"),
            ("fork a x --step 8 --set train.steps=6", "raise train.steps"),
            ("fork a x --step 4 --abandoned", "abandoned no checkpoint"),
        ]:
            with self.subTest(line):
                self.assert_refused(line, message)
        next(self.directory.glob("**/a-*/step-00000004-params-*")).write_bytes(b"other")
        self.assert_refused("rewind a --to 5", "cannot use the checkpoint of step 4")
        (self.directory / "digits.csv.gz").write_bytes(b"other")
        self.assert_refused("rewind a --to 8", "digits.csv.gz")
