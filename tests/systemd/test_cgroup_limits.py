"""CPU and memory limits of jobs, with the worker as a systemd service."""

import json

import pytest
from uml import wait_for

SERVICE_GROUP = "/sys/fs/cgroup/system.slice/muster-jobs.service"
LIMITS = "--cpus 0.5 --memory 128MiB"
# The buffer fits in the guest, so only the job's limit can cause a kill.
ALLOCATE = "dd if=/dev/zero of=/dev/null bs=256M count=1"
CAUSE = "out of memory: killed for exceeding the job's limit of 128MiB per rank"


def worker_state(guest):
    return guest.run("systemctl show muster-worker --property ActiveState,MainPID,NRestarts")


def wait_until_groups_are_removed(guest):
    guest.wait_until(f'test -z "$(find {SERVICE_GROUP} -mindepth 1 -type d)"')


def test_limits_are_set_and_survive_a_reload_of_systemd(guest, submit):
    job = submit("limited", LIMITS)
    assert job.group.is_relative_to(SERVICE_GROUP)
    expected = {"memory.max": str(128 << 20), "memory.swap.max": "0", "cpu.max": "50000 100000", "cpu.weight": "50"}
    assert {file: job.read(file) for file in expected} == expected

    guest.run("systemctl daemon-reload")
    assert {file: job.read(file) for file in expected} == expected
    job.release()
    assert "completed" in job.wait()


def test_busy_job_is_throttled(submit):
    job = submit("busy", "--cpus 0.25", "while :; do :; done & read line <gate")

    def num_throttled_periods():
        counters = dict(line.split() for line in job.read("cpu.stat").splitlines())
        return int(counters["nr_throttled"])

    at_start = num_throttled_periods()
    wait_for(lambda: num_throttled_periods() >= at_start + 10, "the kernel to throttle the loop")
    job.release()
    assert "completed" in job.wait()


@pytest.mark.parametrize("victim", ["program", "child"])
def test_job_over_its_memory_limit_fails_alone(guest, submit, victim):
    # The neighbour later makes the same allocation, within a larger limit.
    neighbour = submit(f"beside-{victim}", "--memory 512MiB", f"read line <gate; {ALLOCATE}")
    worker = worker_state(guest)
    script = {"program": f"exec {ALLOCATE}", "child": f"{ALLOCATE} || sleep infinity"}[victim]
    greedy = submit(f"greedy-{victim}", LIMITS, f"read line <gate; {script}")

    greedy.release()
    output = greedy.wait(exit_code=1)
    assert worker_state(guest) == worker
    assert CAUSE in output
    assert greedy.num_generations() == 1
    guest.wait_until(f"test ! -e {greedy.group}")

    neighbour.release()
    assert "completed" in neighbour.wait()
    assert neighbour.num_generations() == 1
    wait_until_groups_are_removed(guest)


@pytest.mark.parametrize("name", ["with-limits", "without-limits"])
def test_finished_job_leaves_no_group_and_no_daemon(guest, submit, name):
    options = LIMITS if name == "with-limits" else ""
    job = submit(name, options, "(env -i setsid sleep infinity >/dev/null 2>&1 & echo $! >daemon); read line <gate")
    guest.wait_until(f"test -s {job.folder}/daemon")
    daemon = guest.run(f"cat {job.folder}/daemon")
    assert daemon in job.read("job/cgroup.procs").split()

    job.release()
    assert "completed" in job.wait()
    wait_until_groups_are_removed(guest)
    guest.wait_until(f"test ! -e /proc/{daemon}")


def test_crashed_worker_adopts_ranks_with_their_limits(guest, submit):
    survivor = submit("survivor", LIMITS)
    greedy = submit("greedy-later", LIMITS, f"read line <gate; exec {ALLOCATE}")
    worker = worker_state(guest)
    guest.run("systemctl kill --kill-who=main --signal=KILL muster-worker")
    enter = "muster exec survivor -- cat /proc/self/cgroup || true"
    group = wait_for(lambda: guest.run(enter, user="ada"), "a command in the adopted rank")
    assert worker_state(guest) != worker
    assert group.endswith(f"{survivor.group.name}/exec")

    greedy.release()
    assert CAUSE in greedy.wait(exit_code=1)
    survivor.release()
    assert "completed" in survivor.wait()
    assert [survivor.num_generations(), greedy.num_generations()] == [1, 1]
    wait_until_groups_are_removed(guest)


def test_limit_of_all_jobs_is_named_when_it_kills_a_rank(guest, submit):
    guest.run("systemctl set-property --runtime muster-jobs MemoryMax=128M")
    job = submit("unlimited", "--max-restarts 0", f"read line <gate; exec {ALLOCATE}")
    # The kernel then kills the rank instead of its program.
    guest.run(f"echo -900 >/proc/{job.pid}/oom_score_adj")
    rank = json.loads(guest.run("muster show unlimited --json", user="ada"))["ranks"][0]["pid"]
    guest.run(f"echo 1000 >/proc/{rank}/oom_score_adj")
    job.release()
    assert f"limited to 128 MiB in total ({SERVICE_GROUP})" in job.wait(exit_code=1)
    guest.run("systemctl set-property --runtime muster-jobs MemoryMax=infinity")
