"""Tests of periodic checkpoints, of which each rank copies and writes a part in the background."""

import socketserver
import subprocess
import threading
from contextlib import suppress
from pathlib import Path

import pytest
from device_case import DEVICE, RUNNER, SHARDED, DeviceCase, lines
from launcher import MUSTER

LOOP = Path(__file__).with_name("sliced_loop.py")


class SlowDisk(socketserver.StreamRequestHandler):
    """A listener for the ranks' failpoints. No rank can write the last file of a checkpoint before step 4."""

    def handle(self):
        # The rank may be killed.
        with suppress(ConnectionError):
            self.answer()

    def answer(self):
        for line in self.rfile:
            *_, step, _, point = line.decode().strip().split("\t")
            if point == "updated" and int(step) >= 3:
                self.server.is_writable.set()
            elif point == "write segment.31":
                self.server.is_writable.wait()
            self.wfile.write(b"\n")


class SlicedCheckpointTest(DeviceCase):
    def run_loop(self, folder, ranks, options, steps, device="cpu", code=0, kills=(), **variables):
        options = ["--shards", "3", "--detect-ms", "20000", *options]
        outcome = RUNNER.run(folder, [LOOP], ranks, options, kills, DEVICE=device, STEPS=str(steps), **variables)
        self.assertEqual(outcome.code, code, outcome.output)
        return outcome

    def files(self, folder, step, kind=""):
        return list(folder.glob(f"state/**/step-{step:08}-{kind}*"))

    def slow_disk(self):
        listener = socketserver.ThreadingTCPServer(("127.0.0.1", 0), SlowDisk)
        listener.daemon_threads = True
        listener.is_writable = threading.Event()
        threading.Thread(target=listener.serve_forever, args=[0.01]).start()
        self.addCleanup(listener.server_close)
        self.addCleanup(listener.shutdown)
        return {"MUSTER_RANK_HALT": f"127.0.0.1:{listener.server_address[1]}"}

    def export(self, folder, step):
        manifest = self.files(folder, step, "manifest")[0]
        path = folder / "weights.safetensors"
        subprocess.run([MUSTER, "export", manifest.parent, path], check=True, capture_output=True)
        return path.read_bytes()

    def test_ranks_copy_only_their_parts_and_train_while_the_disk_is_slow(self):
        folder = self.folder()
        whole = self.folder()
        options = [*SHARDED, "--checkpoint-every", "1ms"]
        first = self.run_loop(folder, "3:3", options, steps=5, device="cuda", **self.slow_disk())
        # The checkpoints that were due during the write are postponed.
        self.assertEqual([len(self.files(folder, step, "segment")) for step in (2, 3, 4)], [32, 0, 0])
        size = sum(path.stat().st_size for path in self.files(folder, 2))
        copied = {(line["pid"], line["step"]): line["bytes"] for line in lines(first, "step")}
        for pid in {pid for pid, _ in copied}:
            # A rank writes 10 or 11 of the 32 files.
            self.assertAlmostEqual((copied[pid, 3] - copied[pid, 2]) / size, 1 / 3, delta=1 / 32)

        for path in self.files(folder, 5, "params") + self.files(folder, 5, "manifest"):
            path.unlink()
        self.run_loop(whole, 1, [], steps=2)
        self.assertEqual(self.export(folder, 2), self.export(whole, 2))
        resumed = self.run_loop(folder, 1, ["--checkpoint-every", "4", "--rerun"], steps=5)
        self.assertEqual([line["step"] for line in lines(resumed, "step")], [3, 4, 5])
        self.assertEqual(self.state_hashes(resumed), self.state_hashes(first))
        self.assertEqual(len(self.files(folder, 4, "segment")), 32)

    @pytest.mark.full
    def test_checkpoint_whose_writer_is_killed_is_not_committed(self):
        kills = [{"point": "forward", "step": 4, "only_first": True, "whole_rank": True}]
        options = [*DEVICE, "--checkpoint-every", "3", "--json"]
        outcome = self.run_loop(self.folder(), 1, options, steps=4, kills=kills, **self.slow_disk())
        self.assertEqual(outcome.steps("checkpoint"), [3, 4])
        self.assertEqual({event["history"] for event in outcome.events("checkpoint")}, {2})

    @pytest.mark.full
    def test_parts_of_diverged_ranks_are_not_combined(self):
        outcome = self.run_loop(self.folder(), "2:2", ["--checkpoint-every", "1"], steps=2, code=1, DIVERGES="1")
        self.assertIn("the ranks disagree on the state after step 1", outcome.output)
        self.assertNotIn("checkpoint saved", outcome.output)

    @pytest.mark.full
    def test_device_and_host_compute_the_same_checksums(self):
        withheld = self.folder() / "withheld"
        options = [*DEVICE, "--checkpoint-every", "1", "--json"]
        outcome = self.run_loop(self.folder(), "2:2", options, steps=2, device="cuda", HOST_CHECKSUMS=str(withheld))
        self.assertTrue(withheld.exists())
        self.assertEqual(outcome.steps("checkpoint"), [1, 2])
