"""``muster exec`` and ``muster shell`` in tmux, and Jupyter through ``muster port-forward``, on a secure cluster."""

import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
import unittest
import urllib.request
import uuid
from pathlib import Path

import websocket
from local_cluster import Cluster

TIMEOUT_S = 90


def eventually(read, pattern):
    """Wait until the text that ``read`` returns matches ``pattern``, and return the match."""
    deadline = time.monotonic() + TIMEOUT_S
    while True:
        text = read()
        if match := re.search(pattern, text, re.MULTILINE):
            return match
        if time.monotonic() > deadline:
            raise AssertionError(f"{pattern!r} did not appear in:\n{text}")
        time.sleep(0.1)


class Interactive(unittest.TestCase):
    def setUp(self):
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.root = Path(folder.name)
        self.project = self.root / "project"
        self.project.mkdir()
        (self.root / "muster").symlink_to(os.environ["MUSTER"])
        self.environment = {"PATH": f"{self.root}:{os.environ['PATH']}", "SHELL": "/bin/sh", "LANG": "C.UTF-8"}
        self.cluster = Cluster(["muster"], self.options("admin")["env"], cwd=self.project)
        self.addCleanup(self.cluster.close)
        self.coordinator = self.cluster.start_coordinator(self.root / "data", "--secure", "--gather-ms=0")
        address = self.coordinator.address
        self.environment["MUSTER_COORDINATOR"] = address
        token = self.muster("token create --role worker", user="admin")
        self.cluster.start_worker("a", "--devices=1", "--run-as=worker", f"--token={token}", HOME=self.home("worker"))
        token = self.muster("token create --role submitter --user alice", user="admin")
        self.muster(f"login {address} --token {token}")
        # Unlike bash, sh does not repair the terminal after a command.
        self.tmux("new-session", "-d", "-x", "150", "-y", "40", "exec env PS1='local> ' sh")
        self.addCleanup(self.tmux, "kill-server")
        self.expect("^local>")
        self.tty = self.tmux("display-message", "-p", "#{pane_tty}")
        self.initial_modes = self.modes()

    def home(self, user):
        (self.root / user).mkdir(exist_ok=True)
        return str(self.root / user)

    def options(self, user="alice"):
        return {"cwd": self.project, "env": {**self.environment, "HOME": self.home(user)}, "text": True}

    def start(self, line):
        return self.cluster.spawn(*line.split(), HOME=self.home("alice"))

    def muster(self, line, user="alice"):
        return subprocess.check_output(["muster", *line.split()], **self.options(user)).strip()

    def tmux(self, *arguments):
        command = ["tmux", "-S", self.root / "tmux", "-f", os.devnull, *arguments]
        return subprocess.check_output(command, **self.options()).strip()

    def modes(self):
        return subprocess.check_output(["stty", "-g", "-F", self.tty], text=True)

    def enter(self, line):
        self.tmux("send-keys", line, "Enter")

    def expect(self, pattern):
        return eventually(lambda: self.tmux("capture-pane", "-p", "-J"), pattern)

    def launch(self, line):
        marker = uuid.uuid4().hex
        self.enter(f"clear; echo {marker}; muster {line}; echo code=$?")
        self.expect(f"^{marker}")

    def expect_prompt(self):
        self.expect(r"[$#]\Z")

    def expect_exit(self, code):
        self.assertEqual(int(self.expect(r"code=(\d+)")[1]), code)
        self.assertEqual(self.modes(), self.initial_modes)

    def expect_state(self, job, state):
        eventually(lambda: json.loads(self.muster(f"show {job} --json", user="admin"))["state"], state)

    def open_shell(self, options=""):
        self.launch(f"shell {options}")
        job = self.expect(r"job (\S+) is running on a")[1]
        self.expect_prompt()
        return job

    def start_job(self):
        self.muster("submit -- sleep 600")
        self.addCleanup(self.muster, "cancel sleep")
        self.expect_state("sleep", "running")

    def resize_interrupt_and_exit(self):
        self.enter("stty size")
        self.expect(r"^\d+ 150")
        self.enter("""sh -c 'trap "stty size" WINCH; echo waiting; while :; do sleep 0.1; done'""")
        self.expect("^waiting")
        self.tmux("resize-window", "-x", "120", "-y", "30")
        self.expect("^30 120")
        self.tmux("send-keys", "C-c")
        self.expect_prompt()
        self.enter("echo status=$? rank=$MUSTER_RANK_RANK; exit 7")
        self.expect("status=130 rank=0")
        self.expect_exit(7)

    def test_exec_has_a_terminal(self):
        self.start_job()
        self.launch("exec sleep")
        self.expect_prompt()
        self.resize_interrupt_and_exit()
        self.launch("exec sleep -- sh -c 'echo waiting; exec sleep 600'")
        self.expect("^waiting")
        self.tmux("send-keys", "C-c")
        self.expect_exit(130)
        self.launch("exec sleep -- no-such-program")
        self.expect_exit(127)
        self.launch("exec sleep -- echo redirected > output")
        self.expect_exit(0)
        self.assertEqual((self.project / "output").read_bytes(), b"redirected\n")

    def test_shell_has_a_terminal(self):
        job = self.open_shell()
        self.resize_interrupt_and_exit()
        self.expect_state(job, "cancelled")

    def test_ctrl_c_cancels_a_queued_shell(self):
        self.start_job()
        self.launch("shell")
        job = self.expect(r"job (\S+) has not started: \w")[1]
        self.tmux("send-keys", "C-c")
        self.expect_state(job, "cancelled")

    def test_closing_the_terminal_cancels_the_job(self):
        job = self.open_shell()
        self.tmux("respawn-pane", "-k")
        self.expect_state(job, "cancelled")

    def test_sigterm_restores_the_terminal(self):
        job = self.open_shell()
        self.enter("tput smcup; tput civis; echo; echo full-screen")
        self.expect("^full-screen")
        parent = self.tmux("display-message", "-p", "#{pane_pid}")
        os.kill(int(subprocess.check_output(["pgrep", "-P", parent])), signal.SIGTERM)
        self.expect_exit(143)
        self.assertEqual(self.tmux("display-message", "-p", "#{alternate_on} #{cursor_flag}"), "0 1")
        self.expect_state(job, "cancelled")

    def test_time_limit_ends_the_shell(self):
        self.open_shell("--time-limit 8s")
        self.expect_exit(255)
        self.expect("error: disconnected.*time limit")

    def test_revoked_login_ends_the_shell(self):
        job = self.open_shell()
        self.muster("token revoke --user alice", user="admin")
        self.expect_exit(255)
        self.expect("error: disconnected.*revoked")
        self.expect_state(job, "cancelled")

    def test_lost_coordinator_is_reported(self):
        job = self.open_shell("--timeout 3")
        self.coordinator.process.kill()
        self.expect_exit(255)
        self.expect("lost the connection")
        self.expect(f"muster cancel {job}")

    def test_short_lines_wait_for_a_slow_reader(self):
        self.start_job()
        # Each line travels in its own message. The program ends once its output has been blocked for a second.
        (self.project / "lines.py").write_text(
            "import os, select, time\n"
            "count = 0\n"
            "while select.select([], [1], [], 1)[1]:\n"
            "    count += os.write(1, b'a short line\\n')\n"
            "    time.sleep(0.001)\n"
            "print(count, file=open('count', 'w'), flush=True)\n"
        )
        count = self.project / "count"
        count.touch()
        command = self.start(f"exec sleep -- {sys.executable} lines.py")
        num_bytes = int(eventually(count.read_text, r"\d+\n")[0])
        self.assertEqual(len(command.stdout.read()), num_bytes)
        self.assertEqual(command.wait(), 0)

    def test_jupyter_runs_a_cell(self):
        job = self.open_shell()
        token = uuid.uuid4().hex
        self.enter(f"JUPYTER_TOKEN={token} {sys.executable} -m jupyter_server --allow-root --ip 127.0.0.1")
        port = self.expect(r"http://127\.0\.0\.1:(\d+)")[1]
        address = self.start(f"port-forward {job} 0:{port}").stdout.readline().split()[1]
        headers = {"Authorization": f"token {token}"}
        request = urllib.request.Request(f"http://{address}/api/kernels", data=b"{}", headers=headers)
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(request, timeout=TIMEOUT_S) as response:
            kernel = json.load(response)["id"]
        url = f"ws://{address}/api/kernels/{kernel}/channels"
        socket = websocket.create_connection(url, timeout=TIMEOUT_S, header=headers, http_no_proxy=["127.0.0.1"])
        self.addCleanup(socket.close)
        cell = {
            "channel": "shell",
            "header": {"msg_id": "1", "msg_type": "execute_request", "session": "test", "version": "5.3"},
            "parent_header": {},
            "metadata": {},
            "content": {"code": "import os; 6 * 7, os.environ['MUSTER_RANK_JOB']", "silent": False},
        }
        socket.send(json.dumps(cell))
        messages = map(json.loads, socket)
        result = next(message for message in messages if message["msg_type"] == "execute_result")
        self.assertEqual(result["content"]["data"]["text/plain"], repr((42, job)))
        self.muster(f"cancel {job}")
        self.expect_exit(255)
