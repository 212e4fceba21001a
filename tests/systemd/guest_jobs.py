"""Shell scripts that run as jobs in the guest."""

import json
import shlex
from pathlib import PurePosixPath


class Job:
    """A running job of the user ada. Its script waits at `read line <gate` until `release` is called."""

    def __init__(self, guest, name, options="", script="read line <gate"):
        self.guest = guest
        self.name = name
        self.folder = f"/home/ada/{name}"
        script = shlex.quote(f"mkfifo gate; echo $$ >pid; {script}")
        submit = f"muster submit --name {name} --nproc 1 {options} -- sh -c {script}"
        guest.run(f"mkdir {name}; cd {name}; {submit}", user="ada")
        guest.wait_until(f"test -s {self.folder}/pid")
        self.pid = guest.run(f"cat {self.folder}/pid")
        # The program is in a child of the rank's group, which has the limits.
        path = guest.run(f"cat /proc/{self.pid}/cgroup").removeprefix("0::")
        self.group = PurePosixPath(f"/sys/fs/cgroup{path}").parent

    def read(self, file):
        """Return a file of the rank's control group."""
        return self.guest.run(f"cat {self.group / file}")

    def release(self):
        self.guest.run(f"echo >{self.folder}/gate")

    def wait(self, exit_code=0):
        """Return the output of `muster wait`, which must exit with the given code."""
        return self.guest.run(f"set +e; muster wait {self.name} 2>&1; test $? = {exit_code}", user="ada")

    def num_generations(self):
        lines = self.guest.run(f"muster logs {self.name} --events", user="ada").splitlines()
        return [json.loads(line)["event"] for line in lines].count("generation")
