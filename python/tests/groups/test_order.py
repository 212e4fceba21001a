"""Replica groups whose collectives sum in another order than those of their job."""

import re
import signal
import subprocess

import pytest
import torch
import torch.distributed as dist
from faults import Faults
from group_support import HERE, GroupTest
from launcher import MUSTER, final_hashes
from muster._groups.ordered_sums import summing_in_order
from other_order import OtherOrder
from test_files import in_group, mesh_of
from torch.distributed.tensor import DTensor, Partial

ROUNDING = r"results may differ by rounding from step (\d+) on"
STRICT = "--strict-reduction-order"


def reordered_steps(folder):
    return sorted({step for point, step, _ in Faults(folder).trace() if point == "reordered"})


class OrderTest(GroupTest):
    def prepare(self, *files, kill_at=None):
        folder = self.folder()
        for name in files:
            (folder / name).touch()
        if kill_at:
            Faults(folder).arm("kill rank", "clip", position=1, step=kill_at)
        return folder

    def start(self, folder, *options, **settings):
        return self.start_groups(folder, *options, size=3, script=[HERE / "reordered_loop.py"], **settings)

    def finish(self, launcher):
        """Return the output and the ledger of a run that must succeed."""
        self.assertEqual(launcher.wait(), 0, launcher.read())
        self.assertNotIn("falling back", launcher.read())
        command = [MUSTER, "ledger", "job", "--verify"]
        ledger = subprocess.check_output(command, cwd=launcher.folder, env=launcher.environment, text=True)
        return launcher.read(), ledger

    def assert_undisturbed(self, folder, output):
        self.assertNotRegex(output, ROUNDING)
        undisturbed = self.prepare()
        self.finish(self.start(undisturbed))
        self.assertIsNotNone(final_hashes(folder), output)
        self.assertEqual(final_hashes(folder), final_hashes(undisturbed))

    @pytest.mark.full
    def test_lone_group_continues_and_reports_the_step_once(self):
        folder = self.prepare("other-after-failure", kill_at=3)
        faults = Faults(folder)
        faults.arm("kill program", "forward", position=0, step=6)
        for text in self.finish(self.start(folder)):
            self.assertEqual(re.findall(ROUNDING, text), ["4"], text)
        self.assertEqual((len(faults.victims()), faults.recomputed_steps()), (2, set()))
        self.assertEqual(reordered_steps(folder), list(range(4, 12)))

    @pytest.mark.full
    def test_group_stays_idle_while_an_intact_one_trains(self):
        # After the kill, the idle group must not take over from the one that is restarting.
        folder = self.prepare("other-when-late")
        Faults(folder).arm("kill program", "clip", position=1, step=3)
        output, ledger = self.finish(self.start(folder, groups=2))
        self.assertEqual(ledger.count("replica group 1 stays idle"), 1, ledger)
        self.assertEqual((len(Faults(folder).victims()), reordered_steps(folder)), (1, []))
        self.assert_undisturbed(folder, output)

    def test_groups_with_two_orders_keep_identical_states(self):
        folder = self.prepare("other-when-late", "any-order")
        options = "--checkpoint-every=3", "--set=train.audit_every=5"
        _, ledger = self.finish(self.start(folder, *options, groups=2))
        self.assertEqual(re.findall(ROUNDING, ledger), ["1"])
        self.assertNotIn("diverged", ledger)
        self.assertEqual(reordered_steps(folder), list(range(12)))

    @pytest.mark.full
    def test_group_that_diverges_because_of_its_order_is_left_out(self):
        folder = self.prepare("other-when-late", "any-order", "diverge")
        _, ledger = self.finish(self.start(folder, groups=2))
        self.assertIn("replica group 1 has diverged", ledger)
        self.assertEqual(reordered_steps(folder), [0])

    @pytest.mark.full
    def test_resume_in_another_order_is_reported_once(self):
        folder = self.prepare(kill_at=1)
        self.assertNotRegex(self.finish(self.start(folder, STEPS="3"))[0], ROUNDING)
        (folder / "other-after-failure").touch()
        self.assertEqual(re.findall(ROUNDING, self.finish(self.start(folder, STEPS="5"))[0]), ["4"])
        self.assertNotRegex(self.finish(self.start(folder, STEPS="7"))[0], ROUNDING)

    @pytest.mark.full
    def test_strict_job_waits_for_suitable_devices(self):
        folder = self.prepare("other-after-failure", kill_at=3)
        launcher = self.start(folder, STRICT)
        launcher.wait_until(lambda: "waiting for suitable devices" in launcher.read())
        (folder / "other-after-failure").unlink()
        self.assert_undisturbed(folder, self.finish(launcher)[0])
        self.assertEqual(reordered_steps(folder), [])

    @pytest.mark.full
    def test_waiting_job_can_be_stopped_and_resumed_without_the_option(self):
        folder = self.prepare("other-after-failure", kill_at=3)
        launcher = self.start(folder, STRICT)
        launcher.wait_until(lambda: "waiting for suitable devices" in launcher.read())
        launcher.process.send_signal(signal.SIGINT)
        self.assertEqual(launcher.wait(), 130, launcher.read())
        self.assertEqual(re.findall(ROUNDING, self.finish(self.start(folder))[0]), ["4"])


class OrderedSumsTest(GroupTest):
    @in_group(3)
    def test_every_kind_of_reduction_adds_in_the_order_of_the_ranks(self):
        terms = torch.randn(3, 300, generator=torch.Generator().manual_seed(0))
        own = terms[dist.get_rank()]
        total = terms[0] + terms[1] + terms[2]
        mesh = mesh_of(3)

        def reduce_all():
            everywhere, at_root, largest = (own.clone() for _ in range(3))
            part = torch.empty(100)
            dist.all_reduce(everywhere, async_op=True).wait()
            dist.reduce(at_root, dst=1)
            dist.broadcast(at_root, src=1)
            dist.reduce_scatter_tensor(part, own)
            dist.all_reduce(largest, dist.ReduceOp.MAX)
            self.assertTrue(torch.equal(largest, terms.amax(0)))
            whole = DTensor.from_local(own, mesh, [Partial()]).full_tensor()
            matches = [torch.equal(result, total) for result in (everywhere, at_root, whole)]
            return [*matches, torch.equal(part, total.chunk(3)[dist.get_rank()])]

        with OtherOrder():
            self.assertFalse(all(reduce_all()))
            with summing_in_order():
                self.assertEqual(reduce_all(), [True] * 4)

    def test_fully_compiled_update_still_runs(self):
        double = torch.compile(lambda values: 2 * values, backend="eager", fullgraph=True)
        with summing_in_order():
            self.assertEqual(double(torch.ones(())).item(), 2)
