"""Tests that jobs respect NCCL's memory, its aborts and its order of launches. Races and cycles fail any test."""

import pytest
from device_case import lines
from gpu_case import GpuCase, kill

# Batches of growing length fill the GPU with cached blocks. The loop ends once the killed rank is back.
CACHING_LOOP = """
    from pathlib import Path
    is_replacement = Path("started" + os.environ["LOCAL_RANK"]).exists()
    model = torch.nn.Linear(8, 8).cuda()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    run = muster.Run(model, optimizer)
    length = 20 << 20
    for step in run.steps(torch.randn(64, 8), 4, count=10**6):
        for rows in step:
            Path("started" + os.environ["LOCAL_RANK"]).touch()
            while torch.cuda.mem_get_info()[0] > length + (4 << 20):
                length += 2 << 20
                torch.empty(length, dtype=torch.uint8, device="cuda")
            model(rows.cuda()).square().mean().backward()
            kill_point("backward", run.step + 1, run.is_first)
            if is_replacement and run.step > 3 and not run.is_first:
                run.stop()
        optimizer.step()
"""

# The tensors leave less memory than NCCL's buffers take.
CROWDED_LOOP = """
    model = torch.nn.Linear(8, 8).cuda()
    ballast = torch.empty(torch.cuda.mem_get_info()[0] - (50 << 20), dtype=torch.uint8, device="cuda")
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for step in muster.Run(model, optimizer).steps(torch.randn(64, 8), 4, count=2):
        for rows in step:
            model(rows.cuda()).square().mean().backward()
        optimizer.step()
"""

# A survivor has no room for its sums.
OFFLOADING_LOOP = """
    from muster._reduction import offloading
    offloading._has_room = lambda device, num_bytes: False
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    model = torch.nn.Sequential(*(torch.nn.Linear(512, 512, bias=False) for _ in range(8))).to("cuda", torch.bfloat16)
    mesh = None
    if muster._plan.launch_plan().is_in_group:
        mesh = torch.distributed.init_device_mesh("cuda", (1,))
        torch.distributed.fsdp.fully_shard(model, mesh=mesh)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    run = muster.Run(model, optimizer, data_mesh=mesh)
    for step in run.steps(torch.randn(8, 512), 2, count=6):
        for rows in step:
            kill_point("forward", run.step + 1, run.is_first)
            step.weigh(3)
            model(rows.to("cuda", torch.bfloat16)).float().square().mean().backward()
        optimizer.step()
        report("step", step=run.step, **gpu_standin.counters())
"""

# The second group's calls in step 2 behave like aborted kernels: they send, but do not receive. The group then dies.
SPOILING_LOOP = """
    import signal
    from muster._groups.column import Column
    from muster._reduction.group import Group
    from torch.distributed.fsdp import fully_shard

    def reduce_while_aborted(column, command, reduce=Column.reduce):
        if run.step == 1 and command["index"] == 1 and os.environ["FAILS"] and not os.path.exists("died"):
            group = column._group

            def exchange(outputs, inputs):
                Group.exchange(group, [None if each is None else each.clone() for each in outputs], inputs)

            def die():
                open("died", "w").close()
                os.kill(os.getpid(), signal.SIGKILL)

            group.exchange, group.synchronize = exchange, die
        return reduce(column, command)

    Column.reduce = reduce_while_aborted
    mesh = torch.distributed.init_device_mesh("cpu", (1,))
    torch.manual_seed(0)
    model = fully_shard(torch.nn.Linear(16, 16), mesh=mesh)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    run = muster.Run(model, optimizer, data_mesh=mesh)
    for step in run.steps(torch.randn(64, 16), 16, count=4):
        for rows in step:
            model(rows).square().mean().backward()
        optimizer.step()
    if run.is_first:
        report("result", hash=digest(model.parameters()))
"""

# In step 4, one member of each group is unable to overlap. In step 5, one has a micro-batch without weight.
UNEVEN_LOOP = """
    from muster._reduction import all_reduce
    from torch.distributed.fsdp import fully_shard
    all_reduce._BUCKET_SIZE = 1024
    position = int(os.environ["RANK"])
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    mesh = torch.distributed.init_device_mesh("cuda", (2,))
    torch.manual_seed(0)
    model = torch.nn.Sequential(*(torch.nn.Linear(47, 47) for _ in range(4))).cuda()
    for module in [*model, model]:
        fully_shard(module, mesh=mesh)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    run = muster.Run(model, optimizer, data_mesh=mesh)
    for step in run.steps(torch.randn(64, 47), 8, count=6):
        is_odd_one = (position == 0) == run.in_first_group
        if run.step == 3 and is_odd_one:
            run._loop.backend._accumulator._used.clear()
        for rows in step:
            step.weigh(0 if run.step == 4 and step.shard == 1 else 1)
            model(rows.cuda()).square().mean().backward()
            running = run._loop.backend._column._running
            report("step", step=run.step + 1, is_early=running is not None and running.num_started > 0)
        optimizer.step()
"""

# In step 3, the second group starts its backward pass only once the first has finished its own.
LATE_LOOP = """
    import time
    from muster._groups import overlap
    from muster._reduction import all_reduce
    from torch.distributed.fsdp import fully_shard
    all_reduce._BUCKET_SIZE = 1024
    overlap._CALL_TIMEOUT_S = 1
    mesh = torch.distributed.init_device_mesh("cuda", (1,))
    torch.manual_seed(0)
    model = torch.nn.Sequential(*(torch.nn.Linear(48, 48) for _ in range(8))).cuda()
    for module in [*model, model]:
        fully_shard(module, mesh=mesh)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    run = muster.Run(model, optimizer, data_mesh=mesh)
    for step in run.steps(torch.randn(64, 48), 8, count=4):
        for rows in step:
            while run.step == 2 and not run.in_first_group and not os.path.exists("done2"):
                time.sleep(0.05)
            model(rows.cuda()).square().mean().backward()
            open(f"done{run.step}", "w").close()
        optimizer.step()
    if run.is_first:
        report("result", hash=digest(model.parameters()))
"""


class MemoryTest(GpuCase):
    def test_returning_rank_connects_although_the_cache_fills_the_gpu(self):
        outcome = self.run_script(CACHING_LOOP, 2, "--shards=2", kills=[kill("backward", 3)], STANDIN_GPU_MIB="512")
        self.assertNotIn("copied to the host", outcome.output)

    @pytest.mark.full
    def test_warning_names_the_free_memory_if_nccl_cannot_connect(self):
        outcome = self.run_script(CROWDED_LOOP, 2, "--shards=2", STANDIN_GPU_MIB="512")
        self.assertRegex(outcome.output, r"NCCL could not connect, and the GPU of rank \d had only \d\d MiB free")

    def check_offloading(self, *options):
        outcome = self.run_script(OFFLOADING_LOOP, "1:2", "--shards=2", *options, kills=[kill("forward", 2)])
        *_, before, after = (step for step in lines(outcome, "step") if step["bytes_to_host"] > 1 << 22)
        num_parameters = 8 * 512 * 512
        for name, expected in [("bytes_to_host", 4), ("bytes_to_device", 4), ("pageable_bytes", 0)]:
            # The batches and the results are also copied.
            self.assertAlmostEqual((after[name] - before[name]) / num_parameters, expected, delta=0.05, msg=name)

    def test_offloaded_sum_travels_once_each_way_through_pinned_memory(self):
        self.check_offloading("--set=train.master_weights=false")

    @pytest.mark.full
    def test_offloaded_sum_of_a_replica_group(self):
        self.check_offloading("--group-size=1", "--no-shadows")


class GroupTest(GpuCase):
    def test_no_update_uses_data_from_an_aborted_peer(self):
        folder = self.folder()
        options = ["--group-size=1", "--shards=2"]
        spoiled = self.run_script(SPOILING_LOOP, 2, *options, folder=folder, FAILS="1")
        self.assertTrue((folder / "died").exists(), spoiled.output)
        (expected,) = lines(self.run_script(SPOILING_LOOP, 1, *options, FAILS=""), "result")
        self.assertEqual(lines(spoiled, "result"), [expected])

    def test_members_overlap_together_or_not_at_all(self):
        outcome = self.run_script(UNEVEN_LOOP, "4:4", "--group-size=2", "--shards=2")
        found = {(step["step"], step["is_early"]) for step in lines(outcome, "step")}
        self.assertEqual(found, {(1, False), (2, False), (3, True), (4, False), (5, True), (6, True)})
        self.assertNotIn("cannot overlap", outcome.output)

    def test_backward_pass_does_not_wait_for_a_silent_group_forever(self):
        one, two = (self.run_script(LATE_LOOP, ranks, "--group-size=1", "--shards=2") for ranks in (1, "2:2"))
        self.assertEqual(lines(two, "result"), lines(one, "result"))
        self.assertEqual(len(lines(one, "result")), 1)
