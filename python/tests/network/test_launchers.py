"""Unchanged programs that start their own processes, on one and on two emulated hosts."""

import os
import sys

import pytest
from hosts import SiteTest
from launcher import MUSTER, with_default_detect

PYTHON = sys.executable
TORCHRUN = [PYTHON, "-m", "torch.distributed.run"]
ACCELERATE = [PYTHON, "-m", "accelerate.commands.launch"]

# Each program trains on data that differs between its processes, and then calls `report`.
REPORT = """
import torch, torch.distributed as dist

def report(model):
    weights = [None] * dist.get_world_size()
    dist.all_gather_object(weights, model.weight.tolist())
    assert weights == weights[:1] * len(weights)
    if dist.get_rank() == 0:
        print(f"world of {len(weights)}", file=open("worlds", "a"))
"""
DDP = """
import torch, torch.distributed as dist
from report import report

def train(**options):
    dist.init_process_group("gloo", **options)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
    model(torch.full((1, 2), float(dist.get_rank()))).sum().backward()
    torch.optim.SGD(model.parameters(), lr=0.1).step()
    report(model.module)
    dist.destroy_process_group()

if __name__ == "__main__":
    train()
"""
SPAWN = """
import os, sys, torch.multiprocessing as mp
from ddp import train

def main(rank):
    train(rank=rank, world_size=2)

if __name__ == "__main__":
    os.environ.update(MASTER_ADDR="localhost", MASTER_PORT="12355")
    mp.spawn(main, nprocs=2)
"""
LIGHTNING = """
import sys, torch, lightning as L
from report import report

class Model(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(2, 1)

    def training_step(self, batch):
        return self.layer(batch).sum()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)

options = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False, "max_epochs": 1}
trainer = L.Trainer(accelerator="cpu", strategy="ddp", devices=2, num_nodes=int(sys.argv[1]), **options)
model = Model()
trainer.fit(model, torch.utils.data.DataLoader(torch.arange(16.0).view(8, 2)))
report(model.layer)
"""
ACCELERATED = """
import torch
from accelerate import Accelerator
from report import report

accelerator = Accelerator(cpu=True)
layer = torch.nn.Linear(2, 1)
loader = torch.utils.data.DataLoader(torch.arange(16.0).view(8, 2))
model, optimizer, loader = accelerator.prepare(layer, torch.optim.SGD(layer.parameters(), lr=0.1), loader)
for batch in loader:
    accelerator.backward(model(batch).sum())
    optimizer.step()
report(layer)
"""
SOURCES = {"report": REPORT, "ddp": DDP, "spawn": SPAWN, "lit": LIGHTNING, "accelerated": ACCELERATED}

# The hosts' names do not resolve.
STANDALONE = "--rdzv_backend=c10d --rdzv_endpoint=localhost:0 --local_addr=127.0.0.1"
RUN_TRAIN = f"{' '.join(TORCHRUN)} --nproc_per_node=2 {STANDALONE} ddp.py"
ACCELERATE_SCRIPT = (
    f"{' '.join(ACCELERATE)} --multi_gpu --num_processes $((2 * NNODES)) --num_machines $NNODES"
    " --machine_rank $NODE_RANK --main_process_ip $MASTER_ADDR --main_process_port $MASTER_PORT accelerated.py"
)
COMMANDS = {
    "spawn": [PYTHON, "spawn.py"],
    "torchrun": [*TORCHRUN, "--nproc-per-node=2", "ddp.py"],
    "accelerate": ["sh", "-c", ACCELERATE_SCRIPT],
    "lightning": ["sh", "-c", f"{PYTHON} lit.py $NNODES"],
}


class LauncherCase(SiteTest):
    def run_on_hosts(self, num_hosts, options, command, code=0):
        """Run a command with a launcher on each host. Returns the worlds that have trained, and the output."""
        site = self.site(num_hosts, **SOURCES)
        for host in site.hosts:
            position = [f"--node-rank={host.number}", f"--master-addr={site.hosts[0].address()}"]
            arguments = with_default_detect("run", *options, *(position if num_hosts > 1 else []))
            host.start(MUSTER, *arguments, "--", *command)
        self.assertEqual([host.wait() for host in site.hosts], [code] * num_hosts, site.logs())
        return site.read("worlds").splitlines(), site.logs()

    def assert_one_world(self, name, num_hosts):
        worlds, output = self.run_on_hosts(num_hosts, [f"--nodes={num_hosts}"], COMMANDS[name])
        self.assertEqual(worlds, [f"world of {2 * num_hosts}"], output)


class OneRankTest(LauncherCase):
    @pytest.mark.full
    def test_script_has_a_process_group_on_its_own_port(self):
        worlds, output = self.run_on_hosts(1, [], COMMANDS["spawn"])
        self.assertEqual(worlds, ["world of 2"], output)

    @pytest.mark.full
    def test_launch_script_works_with_one_rank(self):
        worlds, output = self.run_on_hosts(1, [], ["sh", "-c", RUN_TRAIN])
        self.assertEqual(worlds, ["world of 2"], output)

    @pytest.mark.full
    def test_launch_script_works_with_one_rank_on_each_host(self):
        position = "--nnodes=$WORLD_SIZE --node-rank=$RANK --master-addr=$MASTER_ADDR --master-port=23456"
        script = f"{' '.join(TORCHRUN)} {position} ddp.py"
        worlds, output = self.run_on_hosts(2, ["--nnodes=2"], ["sh", "-c", script])
        self.assertEqual(worlds, ["world of 2"], output)

    @pytest.mark.full
    def test_lightning_names_the_option_for_its_own_launcher(self):
        _, output = self.run_on_hosts(1, [], [PYTHON, "lit.py", "1"], code=1)
        self.assertRegex(output, "does not match the world size.*--nodes")


class RepeatedLauncherTest(LauncherCase):
    def test_launcher_in_each_rank_is_refused(self):
        worlds, output = self.run_on_hosts(1, ["--nproc=2"], ["sh", "-c", RUN_TRAIN], code=1)
        self.assertEqual(worlds, [])
        self.assertRegex(output, "each of the job's 2 ranks would start torchrun.*--nodes 1")

    @pytest.mark.full
    def test_launcher_that_ignores_the_other_hosts_is_refused(self):
        for command, remedy in [
            (["sh", "-c", RUN_TRAIN], "remove its --standalone"),
            ([*ACCELERATE, "--cpu", "accelerated.py"], "pass --num_machines"),
            ([PYTHON, "lit.py", "1"], "set num_nodes=2"),
        ]:
            worlds, output = self.run_on_hosts(2, ["--nodes=2"], command, code=1)
            self.assertEqual(worlds, [])
            self.assertRegex(output, f"does not connect to the job's 2 machines.*{remedy}")

    @pytest.mark.full
    def test_separate_worlds_can_be_allowed(self):
        options = ["--nproc=2", "--allow=repeated-launcher"]
        worlds, output = self.run_on_hosts(1, options, ["sh", "-c", RUN_TRAIN])
        self.assertEqual(worlds, ["world of 2"] * 2, output)


@pytest.mark.full
class OneHostTest(LauncherCase):
    def test_spawn(self):
        self.assert_one_world("spawn", num_hosts=1)

    def test_torchrun(self):
        self.assert_one_world("torchrun", num_hosts=1)

    def test_accelerate(self):
        self.assert_one_world("accelerate", num_hosts=1)

    def test_lightning(self):
        self.assert_one_world("lightning", num_hosts=1)


class TwoHostsTest(LauncherCase):
    @pytest.mark.full
    def test_submitted_torchrun(self):
        site = self.site(2, **SOURCES)
        first = site.hosts[0]
        variables = {"MUSTER_COORDINATOR": f"{first.address()}:4600"}
        muster = ["env", "-u", "MUSTER_TOKEN", MUSTER]
        coordinator = ["coordinator", f"--listen={first.address()}:4600", "--data=data", "--insecure"]
        first.start(*muster, *coordinator, "--detect-ms=10000")
        for host in site.hosts:
            worker = ["worker", f"--join={first.address()}:4600", f"--name={host.name}", "--devices=2"]
            host.start(*muster, *worker, MUSTER_CACHE=os.fspath(site.folder / f"cache-{host.name}"))
        first.call(*muster, "submit", "--name=job", "--nodes=2", "--", *COMMANDS["torchrun"], **variables)
        first.start(*muster, "wait", "job", **variables)
        self.assertEqual(first.wait(), 0, first.call(*muster, "logs", "job", **variables))
        self.assertEqual(site.read("worlds"), "world of 4\n")

    @pytest.mark.full
    def test_torchrun(self):
        self.assert_one_world("torchrun", num_hosts=2)

    @pytest.mark.full
    def test_accelerate(self):
        self.assert_one_world("accelerate", num_hosts=2)

    @pytest.mark.full
    def test_lightning(self):
        self.assert_one_world("lightning", num_hosts=2)
