"""Tests of pulls, mounts, variables and commands, with images that have only a shell."""

import json
import os
import signal

import pytest
from machine import UID, wait_until
from registry import LOGIN, push, unreliable_registry

SHOW_FILE = ["cat", "/etc/only-in-image"]


@pytest.fixture(scope="module")
def image(shared_machine):
    variables = ["CUDA_VISIBLE_DEVICES=7", "OMP_NUM_THREADS=64", "PYTHONPATH=/own", "TOKEN=old", "TEXT=a=b 'c'"]
    push(shared_machine.registry, "shell", variables)
    return f"--image={shared_machine.registry}/shell"


def test_variables_of_the_job_take_precedence_over_those_of_the_image(machine, image):
    script = 'echo "[$CUDA_VISIBLE_DEVICES] $OMP_NUM_THREADS ${PYTHONPATH##*:} ${#TOKEN} $TEXT $TOKEN"'
    options = [image, "--gpus=0", "--threads=3", "--secret=TOKEN"]
    log = machine.run_on_cluster("variables", *options, "--", "sh", "-c", script, TOKEN="a-secret-value")
    assert "[] 3 /own 14 a=b 'c'" in log
    assert "a-secret-value" not in log


def test_only_mounted_folders_are_visible_and_writable(machine, image):
    data = machine.create_folder('odd, "name"')
    (data / "file").write_text("mounted\n")
    script = f"""
        cat /in/file > /out/copy
        echo > /in/refused || echo > /refused || test -e {machine.root}/passwd || cat > input
    """
    mounts = [f"--mount={data}:/in:ro", f"--mount=../{data.name}:/out"]
    machine.muster("run", "--name=mounts", image, *mounts, "--", "sh", "-c", script, stdin="typed")
    assert (data / "copy").read_text() == "mounted\n"
    assert (machine.project / "input").read_text() == "typed"

    link = machine.project / "link"
    link.symlink_to(data)
    assert "mounted" in machine.muster("run", image, f"--mount={link}", "--", "cat", "link/file")

    assert 'would replace "/tmp"' in machine.muster("run", image, f"--mount={data}:/tmp", "--", *SHOW_FILE, code=1)
    output = machine.muster("run", image, "--mount=/absent", "--", *SHOW_FILE, code=1)
    assert 'cannot mount "/absent"' in output


def test_root_needs_no_user_namespace(machine, image):
    assert "in the image" in machine.muster("run", image, "--", *SHOW_FILE, prefix=[], **machine.admin)


def test_job_keeps_its_digest_and_its_image_is_cached_until_the_last_job_is_removed(machine):
    image = f"--image={machine.registry}/moving"
    first = push(machine.registry, "moving", ["VERSION=first"])
    for name in ["one", "two"]:
        machine.muster("submit", f"--name={name}", "--hold", image, "--", "sh", "-c", "echo $VERSION")
    second = push(machine.registry, "moving", ["VERSION=second"])
    for name in ["one", "two"]:
        machine.muster("release", name)
        machine.muster("wait", name)
    logs = machine.muster("logs", "one") + machine.muster("logs", "two")
    assert (logs.count("first"), logs.count("pulled the image")) == (2, 1), logs
    assert first in machine.muster("show", "one")

    def image_bytes(name):
        # A notice on standard error may come first.
        report = machine.muster("du", "--json", name).splitlines()[-1]
        return json.loads(report)["jobs"][0]["image_bytes"]

    share = image_bytes("two")
    machine.muster("rm", "--yes", "one")
    assert image_bytes("two") == 2 * share > 1e6
    machine.muster("rm", "--yes", "two")
    assert first not in machine.cached_images()

    machine.muster("run", "--name=here", image, "--", *SHOW_FILE)
    assert second in machine.cached_images() and image_bytes("here") > 1e6
    machine.muster("rm", "--yes", "--local", "here")
    assert second not in machine.cached_images()


def test_pull_is_repeated_after_a_dropped_connection(machine):
    push(machine.registry, "dropped", ["KIND=dropped"])
    with unreliable_registry(machine.registry) as (address, is_dropping):
        machine.muster("submit", "--name=dropped", "--hold", f"--image={address}/dropped", "--", *SHOW_FILE)
        is_dropping.set()
        machine.muster("release", "dropped")
        wait_until(lambda: "trying again in" in machine.muster("logs", "dropped"))
        is_dropping.clear()
        machine.muster("wait", "dropped")
    assert "in the image" in machine.muster("logs", "dropped")


@pytest.mark.parametrize("variable", ["HF_HOME", "HF_HUB_CACHE"])
def test_cache_that_does_not_exist_yet_is_writable(machine, image, variable):
    cache = machine.create_folder(f"outside-{variable}") / "new/cache"
    machine.muster("run", image, "--", "sh", "-c", f"echo cached > ${variable}/file", **{variable: str(cache)})
    assert (cache / "file").read_text() == "cached\n"


def test_private_registry_takes_credentials_from_secrets(machine):
    push(machine.registry, "private", ["KIND=private"])
    job = [f"--image={machine.private_registry}/private", "--", *SHOW_FILE]
    assert "needs credentials" in machine.muster("submit", *job, code=2)
    wrong = LOGIN | {"APPTAINER_DOCKER_PASSWORD": "wrong"}
    assert "refused the credentials" in machine.muster("submit", *job, code=2, **wrong)
    assert "pass both with --secret" in machine.run_on_cluster("forgotten", *job, code=1, **LOGIN)
    secrets = [f"--secret={name}" for name in LOGIN]
    assert "in the image" in machine.run_on_cluster("private", *secrets, *job, **LOGIN)


def test_missing_image_and_wrong_architecture_are_explained(machine):
    missing = f"--image={machine.registry}/missing"
    assert "has no such image" in machine.muster("submit", missing, "--", "sh", code=2)
    assert "has no such image" in machine.run_on_cluster("missing", f"{missing}@sha256:{'0' * 64}", "--", "sh", code=1)
    push(machine.registry, "foreign", architecture="s390x")
    output = machine.run_on_cluster("foreign", f"--image={machine.registry}/foreign", "--", "sh", code=1)
    assert "is built for linux/s390x" in output


def test_job_waits_for_a_worker_with_the_runtime(machine, image):
    worker = machine.start_worker("plain", "--label=kind=plain", PATH="/absent")
    machine.muster("submit", "--name=waiting", "--label=kind=plain", image, "--", "sh")
    wait_until(lambda: "muster/runtime=apptainer: the cluster has none" in machine.muster("show", "waiting"))
    machine.muster("cancel", "waiting")
    worker.terminate()
    assert "needs apptainer on the PATH" in machine.muster("run", image, "--", "sh", code=2, PATH="/usr/bin")


def test_exec_and_shell_run_in_the_image_without_privileges(machine, image):
    script = "cat /etc/only-in-image /proc/self/status; echo $TEXT; pwd; exit 3"
    machine.muster("submit", "--name=sleeper", image, "--", "sh", "-c", "echo awake; sleep 600")
    wait_until(lambda: "awake" in machine.muster("logs", "sleeper"))
    for command in [["exec", "sleeper", "--", "sh"], ["shell", image]]:
        output = machine.muster(*command, stdin=script, code=3)
        for text in ["in the image", f"Uid:\t{UID}", f"CapEff:\t{'0' * 16}", "a=b 'c'", str(machine.project)]:
            assert text in output
    machine.muster("cancel", "sleeper")
    wait_until(lambda: not machine.job_processes())


def test_container_ends_with_its_rank(machine, image):
    script = "test -e rank && exit; read _ _ _ rank _ < /proc/$PPID/stat; echo $rank > rank; echo awake; sleep 900"
    machine.muster("submit", "--name=killed", image, "--", "sh", "-c", script)
    wait_until(lambda: "awake" in machine.muster("logs", "killed"))
    os.kill(int((machine.project / "rank").read_text()), signal.SIGKILL)
    machine.muster("wait", "killed")
    wait_until(lambda: not machine.job_processes())


def test_memory_limit_applies_in_the_container(machine, image):
    options = [image, "--memory=300MiB", "--max-restarts=0"]
    script = "cat /dev/zero | tail --bytes=1G"
    output = machine.run_on_cluster("greedy", *options, "--", "sh", "-c", script, code=1)
    assert "workers.memory" in output or "--memory" in output
