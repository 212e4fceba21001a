"""Install the chart, train while its pods are replaced, and then train on the Compose file's cluster.

run.sh runs this in a folder with the image, and passes on its options for Helm.
"""

import json
import shutil
import subprocess
import sys
import time
from pathlib import Path

from containers import TIMEOUT_S, Container, Runtime, run, wait_for
from image import REPOSITORY
from pods import Object, get, is_ready, pod_spec, secret, service_spec

CHART = REPOSITORY / "deploy/helm/muster"
DIGITS_HASH = "38bcc38d9c13"
DIGITS_STEPS = 675

# The GPUs exist only in the API, and a worker that requests nvidia.com/gpu exits without them.
GPU_RESOURCE = "example.com/gpu"
HELM_OPTIONS = [
    # The CPU limit makes the job last long enough to be disturbed.
    "--set=worker.resources.requests.cpu=250m,worker.resources.limits.cpu=250m",
    f"--set=worker.gpuResource={GPU_RESOURCE}",
    *sys.argv[1:],
]

START = time.monotonic()


def report(text: str) -> None:
    print(f"{time.monotonic() - START:4.0f} s  ok: {text}")


class Client:
    """The `muster` command outside the cluster. As with forwarded ports, it cannot resolve the pods' names."""

    def __init__(self, runtime: Runtime) -> None:
        self.binary = str(runtime.root / "usr/local/bin/muster")
        self.addresses = ""

    def connect(self, coordinators: list[Container]) -> None:
        self.addresses = ",".join(f"{container.address}:4600" for container in coordinators)

    def log_in(self, token: str) -> None:
        run(self.binary, "login", self.addresses, "--timeout=60", "--token-file=/dev/stdin", stdin=token)

    def run(self, *arguments: str | Path) -> str:
        return run(self.binary, *arguments, "--timeout=60", "--coordinator", self.addresses)

    def objects(self, *arguments: str) -> list[Object]:
        return [json.loads(line) for line in self.run(*arguments, "--json").splitlines()]

    def members(self) -> list[Object]:
        command = [self.binary, "coordinator", "status", "--json", "--coordinator", self.addresses]
        return json.loads(subprocess.run(command, capture_output=True).stdout or "{}").get("members", [])

    def submit(self) -> None:
        self.run("submit", "digits/job.toml", "--set=workers.min=2")

    def wait_for_step_after(self, previous: int) -> int:
        def poll() -> int | None:
            [job] = self.objects("show", "digits")
            assert job["state"] != "failed", job
            return job["step"] if (job["step"] or 0) > previous else None

        step = wait_for(f"a step after {previous}", poll)
        assert step < DIGITS_STEPS, "the job ended before it could be disturbed"
        return step

    def check_result(self) -> None:
        self.run("wait", "digits")
        lines = self.run("logs", "digits", "--events").splitlines()
        [finished] = [event for event in map(json.loads, lines) if event["event"] == "finished"]
        assert finished["arena_hash"].startswith(DIGITS_HASH) and finished["steps_run"] == DIGITS_STEPS, finished


class Release:
    """The pods of the installed chart, and their containers."""

    def __init__(self, runtime: Runtime) -> None:
        self.runtime = runtime
        self.client = Client(runtime)
        self.pods: dict[str, tuple[Object, Container]] = {}

    def names(self, component: str) -> list[str]:
        return sorted(name for name in self.pods if name.startswith(f"muster-{component}"))

    def start_pods(self, num_pods: int) -> None:
        """Wait until this many pods are scheduled, start the new ones, and wait until they are ready."""

        def scheduled() -> list[Object] | None:
            pods = [pod for pod in get("pods")["items"] if "nodeName" in pod["spec"]]
            return pods if len(pods) == num_pods else None

        pods = wait_for("the pods to be scheduled", scheduled)
        new = {pod["metadata"]["name"]: pod for pod in pods if pod["metadata"]["name"] not in self.pods}
        self.pods |= {name: (pod, self.runtime.start(pod_spec(self.runtime, pod))) for name, pod in new.items()}
        self.client.connect([self.pods[name][1] for name in self.names("coordinator")])
        wait_for("the readiness probes", lambda: all(is_ready(*self.pods[name]) for name in new))

    def delete(self, name: str, signal: str) -> int:
        code = self.pods.pop(name)[1].stop(signal)
        run("kubectl", "delete", "pod", name, "--force", "--grace-period=0")
        return code

    def wait_for_voters(self, ids: set[int]) -> None:
        def voters() -> set[int]:
            return {member["id"] for member in self.client.members() if member["kind"] == "voter"}

        wait_for(f"the voters {ids}", lambda: voters() == ids)


def create_cluster() -> None:
    """Create three nodes with volumes, and a tainted node with GPUs. They exist only in the API."""
    run("kubectl", "create", "--filename", Path(__file__).parent / "cluster.yaml")
    items: list[Object] = []
    for name in ["a", "b", "c", "gpu"]:
        capacity = {"cpu": "8", "memory": "32Gi", "pods": "10", GPU_RESOURCE: "2" if name == "gpu" else "0"}
        taints = [{"key": "nvidia.com/gpu", "effect": "NoSchedule"}] if name == "gpu" else []
        volume = {"capacity": {"storage": "20Gi"}, "accessModes": ["ReadWriteOnce"], "hostPath": {"path": "/unused"}}
        common = {"apiVersion": "v1", "metadata": {"name": name, "labels": {"kubernetes.io/hostname": name}}}
        items.append(common | {"kind": "Node", "spec": {"taints": taints}, "status": {"capacity": capacity}})
        items.append(common | {"kind": "PersistentVolume", "spec": volume})
    run("kubectl", "create", "--filename=-", stdin=json.dumps({"apiVersion": "v1", "kind": "List", "items": items}))
    run("kubectl", "taint", "nodes", "--all", "node.kubernetes.io/not-ready-")
    level = "baseline" if "jobAccount" in str(HELM_OPTIONS) else "restricted"
    run("kubectl", "label", "namespace", "training", f"pod-security.kubernetes.io/enforce={level}")


def test_chart(runtime: Runtime) -> None:
    create_cluster()
    run("helm", "lint", "--strict", CHART, *HELM_OPTIONS)
    run("helm", "install", "muster", CHART, *HELM_OPTIONS)
    report("helm lint and helm install")
    release = Release(runtime)
    client = release.client
    release.start_pods(5)
    nodes = {name: pod["spec"]["nodeName"] for name, (pod, _) in release.pods.items()}
    assert {nodes[name] for name in release.names("worker")} == {"gpu"}, nodes
    assert {nodes[name] for name in release.names("coordinator")} == {"a", "b", "c"}, nodes
    tokens = secret("muster-tokens")
    client.log_in(tokens["admin"])
    assert client.objects("whoami") == [{"role": "admin", "name": "admin", "secure": True}]
    first, second = release.names("worker")
    assert release.pods[first][1].succeeds("sh", "-c", "uv --version && python3 -m pip show muster-train")
    report("three coordinators and two workers are scheduled, and form a secure cluster")

    client.submit()
    step = client.wait_for_step_after(20)
    release.delete(first, "KILL")
    # The job now waits for a second worker, so it cannot finish during the next failure.
    release.delete("muster-coordinator-1", "KILL")
    shutil.rmtree(runtime.work / "volumes/data-muster-coordinator-1")
    release.start_pods(5)
    step = client.wait_for_step_after(step + 50)
    code = release.delete(second, "TERM")
    assert code == 0, f"the worker exited with code {code} after SIGTERM"
    release.wait_for_voters({2, 3, 4})
    report("a killed worker and a killed coordinator are replaced with empty disks")
    assert release.delete("muster-coordinator-2", "TERM") == 0
    release.start_pods(5)
    report(f"a worker drains on SIGTERM after step {step}, and a coordinator restarts with its volume")
    client.check_result()
    report(f"the job ends with the hash {DIGITS_HASH}, and ran no step twice")

    Path("ca.pem").write_text(client.run("coordinator", "ca"))
    monitor = ["--set=serviceMonitor.enabled=true", "--set-file=serviceMonitor.ca=ca.pem"]
    run("helm", "upgrade", "muster", CHART, *HELM_OPTIONS, *monitor)
    assert secret("muster-tokens") == tokens
    for name in release.names("coordinator"):
        assert "muster_worker" in scrape(release.pods[name][1])
    report("helm upgrade keeps the tokens, and the ServiceMonitor's settings read the metrics")


def scrape(coordinator: Container) -> str:
    [endpoint] = get("servicemonitor", "muster")["spec"]["endpoints"]
    [port] = [
        port for port in get("service", "muster-coordinator")["spec"]["ports"] if port["name"] == endpoint["port"]
    ]
    credentials = endpoint["authorization"]["credentials"]
    tls = endpoint["tlsConfig"]
    ca = get("configmap", tls["ca"]["configMap"]["name"])["data"][tls["ca"]["configMap"]["key"]]
    Path("scrape.pem").write_text(ca)
    url = f"{endpoint['scheme']}://{tls['serverName']}:{port['port']}{endpoint['path']}"
    header = f"authorization: Bearer {secret(credentials['name'])[credentials['key']]}"
    target = f"::{coordinator.address}:"
    curl = ["curl", "--fail", "--max-time", "10", "--cacert", "scrape.pem"]  # Prometheus's default timeout
    return run(*curl, "--connect-to", target, "--header", header, url)


def test_compose(runtime: Runtime) -> None:
    config = run("docker-compose", "--file", REPOSITORY / "deploy/compose.yaml", "config", "--format=json")
    services = json.loads(config)["services"]
    assert {port["host_ip"] for service in services.values() for port in service.get("ports", [])} == {"127.0.0.1"}

    def start(name: str) -> Container:
        return runtime.start(service_spec(runtime, name, services[name]))

    assert start("tokens").process.wait(TIMEOUT_S) == 0
    coordinator = start("coordinator")
    workers = [start("worker") for _ in range(services["worker"]["deploy"]["replicas"])]
    check = services["worker"]["healthcheck"]["test"][1:]
    wait_for("the health checks", lambda: all(worker.succeeds(*check) for worker in workers))
    client = Client(runtime)
    client.connect([coordinator])
    client.log_in(run("runc", "exec", coordinator.id, "cat", "/etc/muster/tokens/admin"))
    client.submit()
    client.check_result()
    report(f"the Compose file's services train to the hash {DIGITS_HASH}")


def main() -> None:
    runtime = Runtime(Path.cwd())
    shutil.copytree(REPOSITORY / "examples/digits", "digits")
    try:
        test_chart(runtime)
        runtime.remove_all()
        test_compose(runtime)
    except BaseException:
        for container in runtime.containers:
            print(f"== {container.log.name}", *container.log.read_text().splitlines()[-15:], sep="\n")
        raise
    finally:
        runtime.remove_all()


if __name__ == "__main__":
    main()
