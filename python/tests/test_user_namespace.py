"""A program in a user namespace, as in a container, gets its rank's files by descriptor passing."""

import subprocess
import sys

from launcher import LauncherTest

UNSHARE = ["unshare", "--map-current-user"]
MAIN = """
import os, muster, torch
assert not os.path.exists(f"/proc/{os.getppid()}/fd/2")
model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), lr=1)
for step in muster.Run(model, optimizer).steps(torch.ones(6, 1), batch_size=2, epochs=1):
    for inputs in step:
        model(inputs).mean().backward()
    optimizer.step()
print("weight", model.weight.item())
"""


class UserNamespaceTest(LauncherTest):
    def test_program_trains_without_access_to_the_proc_entry_of_its_rank(self):
        if subprocess.run([*UNSHARE, "true"]).returncode != 0:
            self.skipTest("needs user namespaces")
        command = [*UNSHARE, sys.executable, "main.py"]
        launcher = self.launch(self.folder(main=MAIN), "--shards=2", "--state-location=device", command=command)
        self.assertEqual(launcher.wait(), 0, launcher.read())
        self.assertIn("weight -3.0", launcher.read())
