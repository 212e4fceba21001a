"""Tests of the processes that an adapted program sees, in single processes with a plan that is written here."""

import json
import os
import shutil
import subprocess
from importlib.util import find_spec
from pathlib import Path

import pytest
import torch
from warm_python import warm_python

BOOT = Path(__file__).resolve().parents[1] / "boot"

HAS_FUNCTIONAL_COLLECTIVES = find_spec("torch.distributed._functional_collectives") is not None
FUNCTIONAL_IMPORT = ", torch.distributed._functional_collectives" if HAS_FUNCTIONAL_COLLECTIVES else ""

HEADER = f"""\
import os, sys, torch, torch.distributed as dist, torch.distributed.nn{FUNCTIONAL_IMPORT}
view = sys.modules["_muster_startup.process_view"].view
def in_framework(expression): return eval(expression, dict(__name__="torch.nn", os=os, dist=dist))
"""


@pytest.fixture
def run(tmp_path):
    boot = shutil.copytree(BOOT, tmp_path / "site-packages")

    def run(code, exit_code=0, variables=None, **fields):
        absent = ("sandbox_folder", "exits_folder", "relaunch_file", "input_file", "answers_file", "snapshot", "inputs")
        plan = dict.fromkeys((*absent, "gpus", "rank_gpus"))
        plan |= {"kind": "run", "job": "job", "submission_id": "first", "is_first": True, "is_preloading": False}
        plan |= {"adapted_replicas": 4, "shows_processes": True, **fields}
        own = {"MUSTER_PROGRAM_PLAN": json.dumps(plan), "MUSTER_STATE": str(tmp_path / "state"), **(variables or {})}
        own["PYTHONPATH"] = f"{boot}:{os.environ['PYTHONPATH']}"
        (tmp_path / "train.py").write_text(HEADER + code)
        command = [warm_python(), "train.py"]
        result = subprocess.run(
            command, cwd=tmp_path, env=os.environ | own, capture_output=True, text=True, timeout=120
        )
        assert result.returncode == exit_code, result.stderr
        return (result.stdout + result.stderr).strip()

    return run


def test_program_sees_a_process_for_each_shard_and_the_frameworks_see_none(run):
    code = """
from torch.distributed import get_rank
def place():
    return get_rank(), dist.get_world_size(), os.getenv("RANK"), os.environ["WORLD_SIZE"], os.getenv("LOCAL_RANK")
print(dist.is_initialized(), *place())
dist.init_process_group("nccl")
view.shard = 3
print(dist.is_initialized(), *place())
print(in_framework("dist.is_initialized(), 'WORLD_SIZE' in os.environ"))
sampler = torch.utils.data.DistributedSampler(range(8))
print(sampler.rank, sampler.num_replicas)
os.environ["WORLD_SIZE"] = "7"
print(os.environ["WORLD_SIZE"])
"""
    assert run(code).splitlines() == ["False 0 4 0 4 0", "True 3 4 3 4 3", "(False, False)", "3 4", "7"]
    # The local rank selects the only GPU.
    assert run(code, is_first=False, has_gpu=True).splitlines()[:2] == ["False 1 4 1 4 0", "True 3 4 3 4 0"]


def test_copy_of_the_environment_has_the_real_values_for_a_child_process(run):
    code = """
copies = dict(os.environ), os.environ.copy(), {**os.environ}, dict(os.environ.items())
print(os.environ["WORLD_SIZE"], *(copy["WORLD_SIZE"] for copy in copies))
"""
    assert run(code, variables={"RANK": "0", "WORLD_SIZE": "2"}, kind="groups") == "8 2 2 2 2"


@pytest.mark.parametrize(
    ("call", "name"),
    [
        ("dist.all_reduce(x)", "torch.distributed.all_reduce"),
        ("dist.nn.all_gather(x)", "torch.distributed.all_gather"),
        ("dist.all_gather_object([None] * 4, 1)", "torch.distributed.all_gather_object"),
        pytest.param(
            "dist._functional_collectives.all_reduce(x, 'sum', dist.group.WORLD)",
            "torch.distributed.all_reduce",
            marks=pytest.mark.skipif(not HAS_FUNCTIONAL_COLLECTIVES, reason="no functional collectives"),
        ),
        ("dist.broadcast(x, 0)", "torch.distributed.broadcast"),
        ("dist.new_group([0, 1])", "torch.distributed.new_group"),
        ("torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))", "DistributedDataParallel"),
    ],
)
def test_collective_is_refused_with_its_line_even_if_errors_are_caught(run, call, name):
    output = run(f"view.shard = 1\nx = torch.ones(2)\ntry: {call}\nexcept Exception: pass", exit_code=1)
    assert f"--adapt does not support {name} at train.py:6: " in output
    assert "muster run --torchrun" in output


@pytest.mark.skipif(torch.__version__ < "2", reason="gloo has no all_gather_into_tensor")
def test_collectives_of_one_process_equal_those_of_gloo(run):
    code = """
if "REAL" in os.environ:
    sys.modules["_muster_startup.process_view.callers"].is_program = lambda frame: False
dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
x = torch.arange(2.0, requires_grad=True)
outputs = [torch.zeros(2) for _ in range(5)]
dist.all_gather(outputs[:1], x.detach())
dist.all_gather_into_tensor(outputs[1], x.detach() + 1)
dist.gather(x.detach() + 2, outputs[2:3])
dist.scatter(outputs[3], [x.detach() + 3])
dist.all_to_all_single(outputs[4], x.detach() + 4)
dist.all_reduce(outputs[0], async_op=True).wait()
dist.all_gather_object(gathered := [None], "text")
dist.nn.all_reduce(x * 2).sum().backward()
print([each.tolist() for each in outputs], gathered, x.grad.tolist())
"""
    real = run(code, adapted_replicas=1, variables={"REAL": "1", "GLOO_SOCKET_IFNAME": "lo"})
    expected = next(line for line in real.splitlines() if line.startswith("[["))
    assert expected in run(code, adapted_replicas=1)


def test_later_processes_get_the_first_broadcast_and_do_not_wait(run):
    code = """
names = [os.environ["NAME"]]
number = torch.tensor(len(names[0]))
dist.barrier()
dist.broadcast_object_list(names)
dist.broadcast(number, src=0)
print(names[0], int(number))
"""
    assert run(code, variables={"NAME": "first"}) == "first 5"
    assert run(code, variables={"NAME": "second"}, is_first=False) == "first 5"
    assert run(code, variables={"NAME": "restarted"}) == "first 5"
    assert run(code, variables={"NAME": "resumed"}, submission_id="second") == "resumed 7"
    assert "but at most" in run("dist.broadcast(torch.zeros(1 << 20), 0)", exit_code=1, submission_id="third")


def test_seed_with_the_rank_is_that_of_the_first_rank(run):
    code = """
import pickle, random, numpy
seed = 3 * dist.get_world_size() + 100 * dist.get_rank() - 1
torch.manual_seed(5 + dist.get_rank()), random.seed(seed), numpy.random.seed(seed=seed)
print(torch.initial_seed(), random.random(), numpy.random.rand())
print(seed, type(pickle.loads(pickle.dumps(seed))).__name__, dist.get_rank() * 0.5)
"""
    first = run(code).splitlines()
    second = run(code, is_first=False).splitlines()
    assert second[0] == first[0]
    assert (first[1], second[1]) == ("11 int 0.0", "111 int 0.5")


def test_dividing_work_after_training_gets_a_warning(run):
    assert run("view.enter('after')\nif dist.get_rank() == 0: dist.barrier()") == ""
    output = run("view.enter('after')\nrange(8)[dist.get_rank() :: dist.get_world_size()]")
    assert "warning: train.py:5 reads the rank, but only rank 0 runs the code after training" in output


def test_job_of_an_earlier_release_sees_its_processes_and_skips_no_collective(run):
    code = "view.initialize()\nprint(os.getenv('WORLD_SIZE'))\nif dist.is_initialized(): dist.all_reduce(torch.ones(1))"
    output = run(code, exit_code=1, shows_processes=False)
    assert output.startswith("4\n")
    assert "does not support torch.distributed.all_reduce" in output


def torchrun(count):
    return (
        f"from torch.distributed.run import main\nmain(['--nproc-per-node={count}', '--no-python', 'echo', 'started'])"
    )


def test_launcher_with_another_number_of_processes_is_refused_unless_the_shards_are_chosen(run):
    output = run(torchrun(8), exit_code=1)
    assert "--fresh --shards 8, or pass --shards 4 " in output
    assert "started" not in output
    assert "--fresh --shards 2 --nproc 2," in run(torchrun(2), exit_code=1, is_first=False)
    assert "warning: the command's" not in run(torchrun(4))
    for reason in ("has_explicit_shards", "has_checkpoint"):
        output = run(torchrun(8), **{reason: True})
        assert output.startswith("started")
        assert "warning: the command's launcher asks for 8 processes" in output


def test_launcher_counts_the_members_of_all_groups(run):
    groups = {"kind": "groups", "variables": {"RANK": "0", "WORLD_SIZE": "2"}}
    assert run(torchrun(8), **groups).startswith("started")
    assert "--fresh --shards 2 --nproc 4," in run(torchrun(4), exit_code=1, **groups)


@pytest.mark.skipif(find_spec("accelerate") is None, reason="no Accelerate")
def test_accelerate_launch_is_checked_although_a_rank_sees_one_gpu(run):
    code = """
from accelerate.commands import launch
launch.launch_command(launch.launch_command_parser().parse_args(["--num_processes=8", "--no_python", "true"]))
"""
    assert "asks for 8 processes" in run(code, exit_code=1, has_gpu=True)
    # On CPUs, it starts one process.
    assert "asks for" not in run(code)


def test_member_of_one_of_several_groups_sees_all_and_cannot_reach_them(run):
    code = """
dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
view.shard = 2
own = dist.new_group([0])
dist.all_reduce(torch.ones(1), group=own)
print("place", dist.get_rank(), dist.get_world_size(), os.environ["WORLD_SIZE"], dist.get_world_size(own))
dist.all_reduce(torch.ones(1))
"""
    variables = {"RANK": "0", "WORLD_SIZE": "1", "GLOO_SOCKET_IFNAME": "lo"}
    output = run(code, exit_code=1, kind="groups", variables=variables)
    assert "place 2 4 4 1" in output
    assert "all_reduce at train.py:10: it would reach only one of the replica groups" in output


def test_local_rank_alone_can_divide_data_and_a_second_rank_remembers_its_answer(run):
    code = "os.environ['LOCAL_RANK']; print(view.line_that_reads_rank(), view.has_denied_first)"
    assert run(code) == "train.py:4 False"
    assert run(code, is_first=False) == "train.py:4 True"


def test_own_module_with_the_name_of_a_framework_sees_the_processes(run, tmp_path):
    (tmp_path / "datasets.py").write_text("import os\nsize = os.environ.get('WORLD_SIZE')")
    assert run("import datasets; print(datasets.size)") == "4"
