"""Runs that lose their first node, and start again from the state that the other nodes have saved."""

import json
import re
import shutil
import signal
from pathlib import Path

import pytest
from hosts import SiteTest
from launcher import MUSTER

# Each program waits in the computation that follows this step, until the file `go` exists.
STEP = 5
OPTIONS = ("--shards=4", "--detect-ms=5000", "--state=shared")
DIGITS = Path(__file__).resolve().parents[3] / "examples/digits/job.toml"

COMMON = f"""
import os, time
import muster, torch

def compute(model, x, step):
    with open("computed", "a") as file:
        file.write(f"{{step}} {{os.getpid()}}\\n")
    while step == {STEP} and not os.path.exists("go") or os.path.exists(f"hold-{{step}}"):
        time.sleep(0.05)
    return model(x).pow(2).mean()

torch.manual_seed(0)
data = torch.utils.data.TensorDataset(torch.randn(192, 8))
model = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.Dropout(0.1), torch.nn.Linear(16, 2))
"""
TRAINING = """
optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
run = muster.Run(model, optimizer)
for step in run.steps(data, batch_size=16, epochs=1):
    for (x,) in step:
        compute(model, x, run.step).backward()
    optimizer.step()
run.export("model.safetensors")
"""
LOOP = COMMON + "model.insert(1, torch.nn.BatchNorm1d(16))" + TRAINING
FSDP = f"""{COMMON}
from torch.distributed.fsdp import fully_shard
mesh = torch.distributed.init_device_mesh("cpu", (2,))
fully_shard(model, mesh=mesh)
{TRAINING.replace("optimizer)", "optimizer, data_mesh=mesh)")}"""
TRAINER = f"""{COMMON}
import lightning, safetensors.torch

class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.model = model
    def training_step(self, batch):
        return compute(self.model, batch[0], self.global_step)
    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), lr=0.01)

trainer = lightning.Trainer(max_epochs=1, logger=False, enable_checkpointing=False, enable_progress_bar=False)
trainer.fit(Module(), torch.utils.data.DataLoader(data, batch_size=4))
if trainer.is_global_zero:
    safetensors.torch.save_file(model.state_dict(), "model.safetensors")
"""


def computed_steps(site):
    """Return each step once for every process that has begun it."""
    return [int(line.split()[0]) for line in set(site.read("computed").splitlines())]


def saved_files(site, pattern="*"):
    return sorted(site.folder.glob(f"**/job-*/step-{STEP:08}-{pattern}"))


def wait_for_save(site):
    logs = site.folder / "shared/lent"
    site.wait_until(lambda: any("saved for the next start" in log.read_text() for log in logs.rglob("*.log")))


class FirstNodeCase(SiteTest):
    def train(self, program, *options, num_hosts=2, nproc=1):
        site = self.site(num_hosts, main=program)
        for host in site.hosts:
            host.launch(*OPTIONS, f"--nproc-per-node={nproc}", *options, GLOO_SOCKET_IFNAME="eth0")
        site.wait_until(lambda: computed_steps(site).count(STEP) == num_hosts * nproc)
        return site

    def lose_all_nodes(self, site):
        """Power off the first node, and the others as soon as they have saved."""
        site.hosts[0].power_off()
        (site.folder / "go").touch()
        wait_for_save(site)
        for host in site.hosts:
            host.power_off()
        return site

    def run_alone(self, folder, *options):
        (folder / "go").touch()
        (folder / "computed").write_text("")
        launcher = self.launch(folder, *OPTIONS, *options, OMP_NUM_THREADS="1", GLOO_SOCKET_IFNAME="lo")
        self.assertEqual(launcher.wait(), 0, launcher.read())
        return launcher.read()

    def assert_resumes(self, site, *options, steps=(STEP,)):
        output = self.run_alone(site.folder, *options)
        self.assertIn(min(computed_steps(site)), steps, output)
        self.assertIn("recovered step", output)
        reference = self.folder(main=site.read("main.py"))
        self.run_alone(reference, *options)
        self.assertEqual(*[(folder / "model.safetensors").read_bytes() for folder in (site.folder, reference)])
        return output


class SurvivorTest(FirstNodeCase):
    @pytest.mark.full
    def test_edited_program_resumes_and_a_later_commit_deletes_the_saved_files(self):
        site = self.lose_all_nodes(self.train(LOOP, num_hosts=3))
        (site.folder / "main.py").write_text(LOOP + "print('edited')")
        output = self.assert_resumes(site, "--set=checkpoint.keep=1")
        self.assertIn("main.py changed", output)
        self.assertNotIn("keeping files", output)
        self.assertEqual(saved_files(site), [])

    @pytest.mark.full
    def test_stopped_survivor_saves_its_device_state_and_exits(self):
        options = ("--state-location=device", "--checkpoint-every=3")
        site = self.train(LOOP, *options)
        first, second = site.hosts
        first.power_off()
        second.process.send_signal(signal.SIGTERM)
        (site.folder / "go").touch()
        second.wait()
        self.assert_resumes(site, *options)

    @pytest.mark.full
    def test_save_is_harmless_if_the_first_node_trains_on(self):
        site = self.train(LOOP)
        (site.folder / "hold-8").touch()
        first, second = site.hosts
        second.disconnect()
        (site.folder / "go").touch()
        wait_for_save(site)
        self.assertEqual(len(saved_files(site)), 3)
        site.wait_until(lambda: 8 in computed_steps(site))
        second.reconnect()
        (site.folder / "hold-8").unlink()
        self.assertEqual((first.wait(), second.wait()), (0, 0), site.logs())
        self.assertEqual(saved_files(site), [])

    @pytest.mark.full
    def test_trainer(self):
        self.assert_resumes(self.lose_all_nodes(self.train(TRAINER, "--adapt")), "--adapt")

    @pytest.mark.full
    def test_sharded_optimizer(self):
        site = self.lose_all_nodes(self.train(LOOP, "--shard-optimizer", num_hosts=3))
        self.assert_resumes(site, "--shard-optimizer", "--nproc=2")

    @pytest.mark.full
    def test_one_of_two_groups_survives(self):
        site = self.lose_all_nodes(self.train(FSDP, "--group-size=2", nproc=2))
        self.assert_resumes(site, "--group-size=2", "--nproc=2")

    @pytest.mark.full
    def test_lone_group_saves_its_shadow_copies(self):
        site = self.train(FSDP, "--group-size=2")
        first, second = site.hosts
        first.power_off()
        (site.folder / "go").touch()
        second.process.send_signal(signal.SIGTERM)
        second.wait()
        # The copies of a state are sent while the next step is computed.
        self.assert_resumes(site, "--group-size=2", "--nproc=2", steps=(STEP - 1, STEP))

    @pytest.mark.full
    def test_built_in_model(self):
        self.check_built_in_model()

    def test_built_in_model_with_a_sharded_optimizer(self):
        self.check_built_in_model("--set=workers.redundancy=shadow")

    def check_built_in_model(self, *options):
        site = self.site(2)
        first, second = site.hosts
        command = (MUSTER, "train", DIGITS, "--json", "--detect-ms=5000", "--checkpoint-every=1h", *options)
        command += ("--set=workers.max=2", "--set=schedule.kind=constant")
        slurm = {"SLURM_STEP_NUM_TASKS": "2", "SLURM_LAUNCH_NODE_IPADDR": first.address()}
        for host in site.hosts:
            host.start(*command, "--state=shared", "--set=train.steps=1000000", SLURM_PROCID=str(host.number), **slurm)
        site.wait_until(lambda: '"step":10,' in first.log())
        first.power_off()
        wait_for_save(site)
        second.power_off()
        reported = max(map(int, re.findall(r'"step":(\d+),', first.log())))
        (saved,) = {int(path.name.split("-")[1]) for path in site.folder.rglob("step-*")}
        # The first node may have applied a step that it did not finish sending.
        self.assertGreaterEqual(saved, reported - 1)
        command += (f"--set=train.steps={saved + 10}",)
        resumed = json.loads(first.call(*command, "--state=shared").splitlines()[-1])
        reference = json.loads(first.call(*command, "--state=reference").splitlines()[-1])
        self.assertEqual(resumed["steps_run"], 10)
        self.assertEqual(resumed["arena_hash"], reference["arena_hash"])


@pytest.mark.full
class NextStartTest(FirstNodeCase):
    def test_state_is_adopted_only_if_it_is_intact_and_current(self):
        folder = "--set=checkpoint.folder=checkpoints"
        site = self.lose_all_nodes(self.train(LOOP, folder))
        backup = self.folder()
        shutil.copytree(site.folder, backup, symlinks=True, dirs_exist_ok=True)

        def lose_log():
            shutil.rmtree(site.folder / "shared")

        def damage_file():
            (path,) = saved_files(site, "params-*")
            path.write_bytes(path.read_bytes()[:-4] + b"oops")

        def truncate_receipt():
            (path,) = saved_files(site, "receipt-*")
            path.write_text(path.read_text()[:100])

        def start_fresh():
            (site.folder / "go").unlink()
            launcher = self.launch(site.folder, *OPTIONS, folder, "--fresh", "--json")
            launcher.wait_until(lambda: '"event":"step"' in launcher.read())
            launcher.signal(signal.SIGKILL, launcher.processes())
            launcher.wait()

        def rewind():
            site.hosts[0].call(MUSTER, "rewind", "job", "--to=0", "--hold", "--state=shared")

        for change in (lose_log, damage_file, truncate_receipt, start_fresh, rewind):
            with self.subTest(change.__name__):
                for name in ("shared", "checkpoints"):
                    shutil.rmtree(site.folder / name)
                    shutil.copytree(backup / name, site.folder / name, symlinks=True)
                change()
                output = self.run_alone(site.folder, folder)
                self.assertEqual(min(computed_steps(site)), STEP if change is lose_log else 0, output)
