"""Tests that a job starts with a secret argument, and notices a change of it, but stores it only privately."""

import pytest
from everyday_case import EverydayCase
from warm_python import warm_python

TOKEN = "--hf_token=planted-token"


class SecretArgumentTest(EverydayCase):
    def setUp(self):
        super().setUp()
        self.write(setup='note("tokens", sys.argv[1])')
        self.shared = self.directory / "shared"
        self.folder_option = f"--set=checkpoint.folder={self.shared}"

    def assert_hidden(self, *texts):
        files = [path for path in self.shared.rglob("*") if path.is_file()]
        self.assertTrue(any(b"--hf_token=blake3:" in path.read_bytes() for path in files))
        self.assertEqual([path for path in files if b"planted" in path.read_bytes()], [])
        self.assertNotIn("planted", "".join(texts))

    @pytest.mark.full
    def test_job_that_has_only_its_checkpoints_knows_whether_the_argument_has_changed(self):
        self.start(self.folder_option, arguments=[TOKEN])
        outputs = []
        for epochs, token in [("2", TOKEN), ("3", f"{TOKEN}-2")]:
            state = f"--state={self.directory}/state-{epochs}"
            outputs.append(self.start(self.folder_option, state, arguments=[token], EPOCHS=epochs))
            outputs.append(self.muster("ledger", "train", state))
            self.assertIn("resuming from step", outputs[-2])
            self.assertEqual("--hf_token" in outputs[-1], token != TOKEN, outputs[-1])
        self.assertEqual(set(self.take("tokens")), {TOKEN, f"{TOKEN}-2"})
        self.assert_hidden(*outputs)

    def test_owner_forks_a_job_of_a_cluster_with_its_argument(self):
        self.create_cluster(self.environment).up("--workers=1")
        outputs = [self.muster("submit", "--name=train", self.folder_option, "--", warm_python(), "train.py", TOKEN)]
        self.muster("wait", "train")
        outputs.append(self.muster("fork", "train", "child", "--step=2", "--from-start", "--same-outputs", "--json"))
        self.muster("wait", "child")
        self.assertEqual(set(self.take("tokens")), {TOKEN})
        outputs += [self.muster(*line.split()) for line in ("runs --json", "show child --json", "diff train child")]
        self.assert_hidden(*outputs)
