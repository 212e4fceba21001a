"""Tests that a trial of a trainer neither changes nor publishes the real run's files."""

import json
import os
import subprocess
import sys
import tempfile
import threading
import unittest
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

from launcher import MUSTER
from script_runner import TIMEOUT_S

SCRIPT = Path(__file__).resolve().with_name("publishing_script.py")


class Hub(BaseHTTPRequestHandler):
    """Describes one model, and records all requests."""

    def do_GET(self):
        self.server.requests.add(f"{self.command} {self.path}")
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps({"id": "team/base"}).encode())

    do_POST = do_PUT = do_DELETE = do_GET

    def log_message(self, *_):
        pass


class TrialsTest(unittest.TestCase):
    def test_checkpoints_are_neither_rotated_nor_pushed(self):
        with tempfile.TemporaryDirectory() as folder, HTTPServer(("127.0.0.1", 0), Hub) as hub:
            hub.requests = set()
            threading.Thread(target=hub.serve_forever, daemon=True).start()
            real = Path(folder, "out/checkpoint-2/model.safetensors")
            real.parent.mkdir(parents=True)
            real.write_text("real")
            variables = {"HF_ENDPOINT": f"http://127.0.0.1:{hub.server_port}", "HF_HUB_OFFLINE": "0", "HF_TOKEN": "t"}
            command = [MUSTER, "bench", "--warmup=2", "--steps=2", "--shards=1", "--", sys.executable, SCRIPT]
            options = {"cwd": folder, "env": os.environ | variables, "timeout": TIMEOUT_S}
            result = subprocess.run(command, capture_output=True, text=True, **options)
            hub.shutdown()
            self.assertEqual(result.returncode, 0, result.stderr)
            self.assertEqual(sorted(Path(folder).rglob("*")), [real.parents[1], real.parent, real])
            self.assertEqual(real.read_text(), "real")
            self.assertIn("GET /api/models/team/base", hub.requests)
            self.assertEqual([request for request in hub.requests if not request.startswith("GET ")], [])
