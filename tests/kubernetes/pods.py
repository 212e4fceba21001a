"""Translate pods and Compose services into containers, and run the pods' probes."""

import base64
import json
import re
import subprocess
from pathlib import Path
from typing import Any

from containers import Container, Runtime, Spec, bind, run, tmpfs

Object = dict[str, Any]

# Framed gRPC messages: an empty health check, and the status SERVING.
HEALTH_REQUEST = bytes(5)
HEALTH_SERVING = bytes([0, 0, 0, 0, 2, 8, 1])


def get(*arguments: str) -> Object:
    return json.loads(run("kubectl", "get", "--output=json", *arguments))


def secret(name: str) -> dict[str, str]:
    return {key: base64.b64decode(value).decode() for key, value in get("secret", name)["data"].items()}


def variable(pod: Object, entry: Object) -> str:
    source = entry.get("valueFrom", {})
    if reference := source.get("secretKeyRef"):
        return secret(reference["name"])[reference["key"]]
    if reference := source.get("fieldRef"):
        return pod["metadata"]["labels"][reference["fieldPath"].removeprefix("metadata.labels['").removesuffix("']")]
    return entry["value"]


def volume_folder(runtime: Runtime, pod: Object, volume: Object) -> Path:
    """Prepare a volume with the owners and modes that Kubernetes documents for `fsGroup`."""
    group = pod["spec"]["securityContext"]["fsGroup"]
    if claim := volume.get("persistentVolumeClaim"):
        folder = runtime.folder(claim["claimName"], 0o2775, 0, group)
        # Some storage drivers do this at every mount, whatever the pod's fsGroupChangePolicy.
        run("chmod", "--recursive", "g+rwX", folder)
        return folder
    folder = runtime.folder(f"{pod['metadata']['uid']}/{volume['name']}", 0o2777, 0, group)
    if source := volume.get("secret"):
        for key, value in secret(source["secretName"]).items():
            (folder / key).write_text(value)
            (folder / key).chmod(source["defaultMode"])
    else:
        assert "emptyDir" in volume, f"this test does not support the volume {volume}"
    return folder


def pod_spec(runtime: Runtime, pod: Object) -> Spec:
    metadata = pod["metadata"]
    spec = pod["spec"]
    [container] = spec["containers"]
    env: dict[str, str] = {}
    for source in container.get("envFrom", []):
        env |= secret(source["secretRef"]["name"])
    env |= {entry["name"]: variable(pod, entry) for entry in container["env"]}
    volumes = {volume["name"]: volume for volume in spec["volumes"]}
    mounts = []
    for mount in container["volumeMounts"]:
        volume = volumes[mount["name"]]
        target = mount["mountPath"]
        if volume.get("emptyDir", {}).get("medium") == "Memory":
            mounts.append(tmpfs(target))
        else:
            mounts.append(bind(volume_folder(runtime, pod, volume), target, mount.get("readOnly", False)))
    security = container["securityContext"]
    cpus = container["resources"].get("limits", {}).get("cpu")
    domain = spec.get("subdomain")
    return Spec(
        name=metadata["name"],
        entrypoint=container["command"],
        args=[re.sub(r"\$\((\w+)\)", lambda match: env[match[1]], argument) for argument in container["args"]],
        user=f"{security['runAsUser']}:{security['runAsGroup']}",
        groups=[spec["securityContext"]["fsGroup"]],
        capabilities=security["capabilities"].get("add", []),
        env=env,
        mounts=mounts,
        dns_name=domain and f"{metadata['name']}.{domain}.{metadata['namespace']}.svc",
        cpus=cpus and float(cpus.replace("m", "e-3")),
    )


def is_ready(pod: Object, container: Container) -> bool:
    """Run a pod's readiness probe."""
    container.check_running()
    probe = pod["spec"]["containers"][0]["readinessProbe"]
    if "exec" in probe:
        return container.succeeds(*probe["exec"]["command"])
    url = f"http://{container.address}:{probe['grpc']['port']}/grpc.health.v1.Health/Check"
    curl = ["curl", "--http2-prior-knowledge", "--max-time", "3", "--header", "content-type: application/grpc"]
    reply = subprocess.run([*curl, "--data-binary", "@-", url], input=HEALTH_REQUEST, capture_output=True)
    return reply.stdout == HEALTH_SERVING


def service_spec(runtime: Runtime, name: str, service: Object) -> Spec:
    """Translate a service from `docker-compose config`. New volumes stand in for its writable layer."""
    writable = ["/tmp", "/home/muster", "/var/lib/muster"]
    layer = [{"source": f"{len(runtime.containers)}{target}", "target": target} for target in writable]
    mounts = {}
    for volume in layer + service["volumes"]:
        target = volume["target"]
        model = (runtime.root / target.lstrip("/")).stat()
        folder = runtime.folder(f"compose-{volume['source']}", model.st_mode & 0o7777, model.st_uid, model.st_gid)
        mounts[target] = bind(folder, target, volume.get("read_only", False))
    args = [argument.replace("$$", "$") for argument in service["command"]]
    return Spec(name=name, args=args, entrypoint=service.get("entrypoint"), mounts=list(mounts.values()))
