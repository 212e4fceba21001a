"""Builds images from this machine's files, and serves them with the reference implementation of a registry."""

import contextlib
import hashlib
import http.client
import http.server
import io
import json
import platform
import re
import shutil
import socket
import subprocess
import sys
import tempfile
import threading
from pathlib import Path
from urllib.request import ProxyHandler, Request, build_opener

LOGIN = {"APPTAINER_DOCKER_USERNAME": "registry-user", "APPTAINER_DOCKER_PASSWORD": "registry-password"}
HTPASSWD = "registry-user:$2b$04$MQu.LWNqp4JBxWRNUJ.zZeVXnRGSrWFdafjv.kP2qJhenRLw9/bVW"
ARCHITECTURE = {"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()]
MEDIA_TYPE = "application/vnd.oci.image"
TOOLS = ["sh", "cat", "sleep", "tail"]
LIBRARIES = [
    "libm.so.6",
    "libdl.so.2",
    "libpthread.so.0",
    "librt.so.1",
    "libutil.so.1",
    "libgcc_s.so.1",
    "libstdc++.so.6",
    "libz.so.1",
]


def start_registry(folder, is_private):
    """Return a process and its address. All registries of a folder have the same images."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = f"127.0.0.1:{free.getsockname()[1]}"
    config = {"version": "0.1", "storage": {"filesystem": {"rootdirectory": str(folder)}}, "http": {"addr": address}}
    if is_private:
        (folder / "htpasswd").write_text(HTPASSWD)
        config["auth"] = {"htpasswd": {"realm": "tests", "path": str(folder / "htpasswd")}}
    file = folder / f"{address}.yml"
    file.write_text(json.dumps(config))
    with open(folder / f"{address}.log", "w") as log:
        return subprocess.Popen(["docker-registry", "serve", file], stdout=log, stderr=log), address


@contextlib.contextmanager
def unreliable_registry(address):
    """Yield the address of a proxy for a registry, and an event. While that is set, downloads end halfway."""
    is_dropping = threading.Event()

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            with contextlib.closing(http.client.HTTPConnection(address)) as connection:
                connection.request(self.command, self.path, headers=dict(self.headers))
                reply = connection.getresponse()
                body = reply.read()
            self.send_response_only(reply.status)
            for name, value in reply.getheaders():
                self.send_header(name, value)
            self.end_headers()
            is_cut = is_dropping.is_set() and "/blobs/" in self.path
            self.wfile.write(body[: len(body) // 2] if is_cut else body)

        do_HEAD = do_GET

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"127.0.0.1:{server.server_port}", is_dropping
        finally:
            server.shutdown()


def write_base(root):
    """Fill a folder with a shell, a few tools and the C library."""
    for name in ["bin", "etc", "tmp"]:
        (root / name).mkdir(parents=True)
    libraries = set()
    for tool in map(shutil.which, TOOLS):
        shutil.copy(tool, root / "bin")
        libraries.update(map(Path, re.findall(r"/\S+", subprocess.check_output(["ldd", tool], text=True))))
    libc = next(library for library in libraries if library.name == "libc.so.6")
    libraries.update(libc.with_name(name) for name in LIBRARIES)
    subprocess.run(["cp", "--parents", "--dereference", *libraries, root], check=True)
    (root / "etc/passwd").write_text("root:x:0:0::/root:/bin/sh\n")
    (root / "etc/group").write_text("root:x:0:\n")
    (root / "etc/only-in-image").write_text("in the image\n")


def push(address, name, variables=(), has_python=False, architecture=ARCHITECTURE):
    """Push ``name:latest``, and return its digest. Python is the one that runs the tests, with its packages."""
    repository = f"http://{address}/v2/{name}"
    with tempfile.TemporaryDirectory() as folder, tempfile.TemporaryFile() as archive:
        write_base(Path(folder, "root"))
        members = ["-C", f"{folder}/root", "."]
        if has_python:
            members += ["-C", "/", sys.prefix[1:], sys.base_prefix[1:]]
        subprocess.run(["tar", "--create", *members], stdout=archive, check=True)
        layer = upload(repository, archive, "layer.v1.tar")
    config = {
        "os": "linux",
        "architecture": architecture,
        "config": {"Env": [f"PATH={sys.prefix}/bin:/bin", *variables]},
        "rootfs": {"type": "layers", "diff_ids": [layer["digest"]]},
    }
    manifest = {
        "schemaVersion": 2,
        "mediaType": f"{MEDIA_TYPE}.manifest.v1+json",
        "config": upload(repository, io.BytesIO(json.dumps(config).encode()), "config.v1+json"),
        "layers": [layer],
    }
    headers = {"Content-Type": manifest["mediaType"]}
    reply = send("PUT", f"{repository}/manifests/latest", json.dumps(manifest).encode(), headers)
    return reply["Docker-Content-Digest"]


def upload(repository, file, kind):
    size = file.seek(0, io.SEEK_END)
    file.seek(0)
    digest = f"sha256:{hashlib.file_digest(file, 'sha256').hexdigest()}"
    file.seek(0)
    location = send("POST", f"{repository}/blobs/uploads/", None, {})["Location"]
    headers = {"Content-Type": "application/octet-stream", "Content-Length": str(size)}
    send("PUT", f"{location}&digest={digest}", file, headers)
    return {"mediaType": f"{MEDIA_TYPE}.{kind}", "digest": digest, "size": size}


def send(method, url, data, headers):
    with build_opener(ProxyHandler({})).open(Request(url, data, headers, method=method)) as reply:
        return reply.headers
