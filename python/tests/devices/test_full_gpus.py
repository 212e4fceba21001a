"""Tests of jobs that fill their GPUs or their host's memory."""

import re

import pytest
from device_case import DEVICE, SHARDED, lines
from gpu_case import GpuCase, kill

NO_MASTER_WEIGHTS = "--set=train.master_weights=false"
OFFLOADING = "those are summed in host memory"

# After its second step, each process may reserve only 3% more than it has so far. A replica group gets that limit
# one step earlier, because it decides during its second step whether it has room for an overlap.
FULL_LOOP = """
    dtype = getattr(torch, os.environ.get("DTYPE", "float32"))
    is_in_group = muster._plan.launch_plan().is_in_group
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    torch.manual_seed(0)
    model = torch.nn.Sequential(*(torch.nn.Linear(1024, 1024, bias=False) for _ in range(24))).to("cuda", dtype)
    mesh = None
    if is_in_group:
        from torch.distributed.fsdp import fully_shard
        mesh = torch.distributed.init_device_mesh("cuda", (int(os.environ["WORLD_SIZE"]),))
        for module in [*model, model]:
            fully_shard(module, mesh=mesh)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    run = muster.Run(model, optimizer, data_mesh=mesh)
    for step in run.steps(torch.randn(24, 1024), 6, count=4, micro_batch_size=int(os.environ["MICRO_BATCH_SIZE"])):
        for rows in step:
            kill_point("forward", run.step + 1)
            model(rows.to("cuda", dtype)).float().square().mean().backward()
        optimizer.step()
        if run.step == (0 if is_in_group else 1):
            limit = 1.03 * torch.cuda.max_memory_reserved()
            torch.cuda.set_per_process_memory_fraction(limit / torch.cuda.mem_get_info()[1])
    if run.is_first:
        report("result", hash=digest(model.parameters()))
"""

# The activations of sample 37 do not fit, unless it is alone in its micro-batch.
LONG_SAMPLE_LOOP = """
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    model = torch.nn.Linear(1, 1).cuda()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    run = muster.Run(model, optimizer)
    for step in run.steps(torch.arange(48), 8, epochs=1, micro_batch_size=int(os.environ["MICRO_BATCH_SIZE"])):
        for rows in step:
            torch.empty(len(rows), 600 << 20 if 37 in rows else 1, dtype=torch.uint8, device="cuda")
            model(rows.float().cuda()[:, None]).mean().backward()
        optimizer.step()
        report("step", step=run.step + 1)
"""

# Its state has 148 MiB with master weights. Each step reports the most memory that the rank's copy has had.
LARGE_LOOP = """
    from muster._state.state import State
    peak_bytes = 0

    def measuring(method):
        def measure(*arguments):
            global peak_bytes
            peak_bytes = max(peak_bytes, 512 * os.fstat(run._loop.backend.host.memory_file).st_blocks)
            kill_point(method.__name__, 0)
            return method(*arguments)
        return measure

    for name in ("upload", "load", "release_host_copy", "detach"):
        setattr(State, name, measuring(getattr(State, name)))
    torch.manual_seed(0)
    model = torch.nn.Sequential(
        torch.nn.Linear(2001, 3001), torch.nn.Linear(3001, 2001).bfloat16(), torch.nn.Conv2d(101, 1001, 3)
    ).to("cuda", memory_format=torch.channels_last)
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    run = muster.Run(model, optimizer)
    for steps in [run.steps(count=int(count)) for count in os.environ["STEPS"].split()]:
        for step in steps:
            for shard in step:
                kill_point("forward", run.step + 1)
                sum((weight * (shard + 1)).square().mean() for weight in model.parameters()).backward()
            optimizer.step()
            report("step", step=run.step + 1, peak_mib=peak_bytes >> 20)
"""

# The sender of the state stops before its second piece, until the joining rank has moved one to its GPU.
STALLED_TRANSFER = """
    import pathlib, time
    from muster._state.state import State
    sending = pathlib.Path("sending")
    uploaded = pathlib.Path("uploaded")
    num_pieces = 0

    def take_snapshot(state, path, plan, original=State.take_snapshot):
        global num_pieces
        if run.step > 0 and not plan["summed"]:
            sending.touch()
            num_pieces += 1
            while num_pieces == 2 and not uploaded.exists():
                time.sleep(0.01)
            kill_point("piece", num_pieces)
        original(state, path, plan)

    def upload(state, ranges, original=State.upload):
        original(state, ranges)
        if sending.exists():
            uploaded.touch()

    State.take_snapshot = take_snapshot
    State.upload = upload
"""


class SurvivorTest(GpuCase):
    def check(self, ranks, *options, micro_batch_size=1, **variables):
        variables["MICRO_BATCH_SIZE"] = str(micro_batch_size)
        killed = self.run_script(FULL_LOOP, ranks, *options, kills=[kill("forward", 3)], **variables)
        self.assertIn(OFFLOADING, killed.output)
        self.assertNotRegex(killed.output, "falling back|out of memory")
        undisturbed = self.run_script(FULL_LOOP, ranks, *options, **variables)
        self.assertNotIn(OFFLOADING, undisturbed.output)
        self.assertEqual(lines(killed, "result"), lines(undisturbed, "result"))
        self.assertEqual(len(lines(killed, "result")), 1)

    @pytest.mark.full
    def test_survivors_sum_the_missing_shard_in_host_memory(self):
        self.check(3, "--shards=3")

    @pytest.mark.full
    def test_lone_survivor_without_master_weights(self):
        for micro_batch_size in (1, 3):
            with self.subTest(micro_batch_size):
                self.check(2, "--shards=2", NO_MASTER_WEIGHTS, micro_batch_size=micro_batch_size, DTYPE="bfloat16")

    @pytest.mark.full
    def test_survivors_with_master_weights(self):
        self.check(3, "--shards=3", DTYPE="bfloat16")

    @pytest.mark.full
    def test_surviving_replica_group(self):
        self.check(3, "--shards=3", "--group-size=1", micro_batch_size=2)


class OutOfMemoryTest(GpuCase):
    def check(self, *options):
        settings = {"folder": self.folder(), "STANDIN_GPU_MIB": "1000"}
        failed = self.run_script(LONG_SAMPLE_LOOP, 1, *options, code=1, MICRO_BATCH_SIZE="2", **settings)
        place = r"the GPU is out of memory while computing shard \d of step (\d) \(samples (\d+), (\d+)\)"
        found = re.search(f"{place}.*activation checkpointing, or else use smaller micro-batches", failed.output)
        self.assertTrue(found, failed.output)
        step, *samples = map(int, found.groups())
        self.assertIn(37, samples)
        resumed = self.run_script(LONG_SAMPLE_LOOP, 1, *options, MICRO_BATCH_SIZE="1", **settings)
        self.assertEqual([line["step"] for line in lines(resumed, "step")], list(range(step, 7)))

    def test_error_names_the_samples_and_the_job_resumes_with_smaller_micro_batches(self):
        self.check("--shards=2")

    @pytest.mark.full
    def test_in_a_replica_group(self):
        self.check("--shards=2", "--group-size=1")


class HostMemoryTest(GpuCase):
    def train(self, ranks, *options, steps, **settings):
        return self.run_script(LARGE_LOOP, ranks, "--shards=3", *options, STEPS=str(steps), **settings)

    def check_resume(self, *options):
        folder = self.folder()
        outcomes = [self.train("3:3", *options, steps=steps, folder=folder) for steps in (1, 2)]
        for outcome in outcomes:
            # The state moves in pieces of 32 MiB.
            self.assertLess(max(line["peak_mib"] for line in lines(outcome, "step")), 45, outcome.output)
        precision = [option for option in options if option == NO_MASTER_WEIGHTS]
        self.assertEqual(self.state_hashes(outcomes[1]), self.state_hashes(self.train(1, *precision, steps=2)))

    @pytest.mark.full
    def test_start_and_resume_take_no_host_copy(self):
        self.check_resume()

    @pytest.mark.full
    def test_sharded_optimizer_without_master_weights(self):
        self.check_resume(*SHARDED, NO_MASTER_WEIGHTS)

    @pytest.mark.full
    def test_replacement_receives_the_state_in_pieces(self):
        killed = self.train("3:3", steps=3, kills=[kill("forward", 2)])
        self.assertLess(max(line["peak_mib"] for line in lines(killed, "step")), 45, killed.output)
        self.assertEqual(self.state_hashes(killed), self.state_hashes(self.train(1, steps=3)))

    @pytest.mark.full
    def test_half_received_state_is_replaced_if_its_sender_is_killed(self):
        kills = [kill("forward", 2), kill("piece", 2)]
        killed = self.run_script(STALLED_TRANSFER + LARGE_LOOP, "3:3", "--shards=3", STEPS="3", kills=kills)
        self.assertNotIn("falling back", killed.output)
        self.assertEqual(self.state_hashes(killed), self.state_hashes(self.train(1, steps=3)))

    @pytest.mark.full
    def test_resume_in_a_later_phase_survives_a_kill_in_its_upload(self):
        folder = self.folder()
        self.train(1, *DEVICE, steps="1 1", folder=folder)
        resumed = self.train(1, *DEVICE, steps="1 2", folder=folder, kills=[kill("upload", 0)])
        self.assertEqual([line["step"] for line in lines(resumed, "step")], [3])
        self.assertEqual(self.state_hashes(resumed), self.state_hashes(self.train(1, steps="1 2")))
