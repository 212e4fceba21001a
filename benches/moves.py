"""Measure how long a script's checkpoints take to move to another machine, beside ``cp`` and ``sync``.

python benches/moves.py MUSTER [GIGABYTES] [ROUNDS]

The script starts with four checkpoints. On the second machine, it adds one and deletes the oldest. A move lasts from
``muster drain`` until the script starts again. The machines are mount namespaces on one disk, which needs room for five
times the checkpoints. Creating them needs root.
"""

import os
import shutil
import subprocess
import sys
import tempfile
import time
import uuid
from contextlib import ExitStack, suppress
from pathlib import Path
from statistics import median

from report import ROOT
from report.tables import format_header, format_row

sys.path.append(str(ROOT / "python/tests"))
from local_cluster import Cluster, process_tree

NUM_CHECKPOINTS = 4
POLL_INTERVAL_S = 0.1

SCRIPT = """
save() {
    mkdir checkpoint-$1; echo $1 > checkpoint-$1/state.json
    head -c $((BYTES / 3)) /dev/urandom > checkpoint-$1/model
    head -c $((BYTES / 3 * 2)) /dev/urandom > checkpoint-$1/optimizer
}
echo x >> starts; start=$(wc -l < starts); touch $MARKS/started-$start
case $start in
1) for step in 1 2 3 4; do save $step; done ;;
2) save 5; rm -r checkpoint-1 ;;
esac
sync; echo $PWD > $MARKS/folder; touch $MARKS/saved-$start; exec sleep 3600
"""

# A machine has its own boot id, and does not see the project.
MACHINE = "mount --bind $HOME/id /proc/sys/kernel/random/boot_id && mount -t tmpfs none $0 && exec $@"


class Machines(Cluster):
    """A coordinator and its workers, with all files in one folder."""

    def __init__(self, muster: str, root: Path) -> None:
        environment = {"PATH": os.environ["PATH"], "HOME": str(root)}
        super().__init__([muster], environment, root / "project", detect_ms=None, timeout_s=None)
        self.root = root
        self.peak_bytes = 0
        (root / "project").mkdir()

    def add_worker(self, name: str) -> None:
        home = self.root / name
        home.mkdir()
        (home / "id").write_text(str(uuid.uuid4()))
        machine = ["unshare", "-m", "env", "-C", "/", "sh", "-c", MACHINE, f"{self.root}/project"]
        self.start_worker(name, muster=[*machine, *self.muster], HOME=str(home))

    def destroy_worker(self, name: str) -> None:
        self.run("drain", name, "--wait")
        self.workers.pop(name).kill()
        shutil.rmtree(self.root / name)

    def wait_for(self, mark: str) -> None:
        while not (self.root / mark).exists():
            for worker in self.workers.values():
                self.peak_bytes = max(self.peak_bytes, peak_bytes(worker.pid))
            time.sleep(POLL_INTERVAL_S)

    def archives(self) -> dict[str, int]:
        """Return the size of each archive that any machine has."""
        sizes = {}
        for path in self.root.glob("**/job-*/outputs-*.tar"):
            with suppress(FileNotFoundError):
                sizes[path.name] = path.stat().st_size
        return sizes


def peak_bytes(pid: int) -> int:
    """Return the sum of the peak memory of a process and its descendants."""
    total = 0
    for process in process_tree(pid):
        with suppress(OSError, IndexError):
            total += int(Path(f"/proc/{process}/status").read_text().split("VmHWM:")[1].split()[0]) * 1024
    return total


def time_copy(source: Path, destination: Path) -> float:
    start = time.monotonic()
    subprocess.run(["cp", "-a", "--reflink=never", source, destination], check=True)
    os.sync()
    elapsed = time.monotonic() - start
    shutil.rmtree(destination)
    return elapsed


def measure(muster: str, num_bytes: int) -> list[list[float]]:
    """Return the seconds, the seconds of ``cp``, the new bytes and the peak memory of two moves."""
    results = []
    with ExitStack() as stack:
        root = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        cluster = Machines(muster, root)
        stack.enter_context(cluster)
        cluster.start_coordinator(root / "coordinator")
        (root / "project/train.sh").write_text(f"BYTES={num_bytes // NUM_CHECKPOINTS} MARKS={root}{SCRIPT}")
        cluster.add_worker("w1")
        cluster.run("submit", "--name=train", "--", "sh", "train.sh")
        for move in (1, 2):
            cluster.wait_for(f"saved-{move}")
            copy_s = time_copy(Path((root / "folder").read_text().strip()), root / "copy")
            earlier = cluster.archives()
            cluster.add_worker(f"w{move + 1}")
            start = time.monotonic()
            cluster.run("drain", f"w{move}")
            cluster.wait_for(f"started-{move + 1}")
            move_s = time.monotonic() - start
            new_bytes = sum(size for name, size in cluster.archives().items() if name not in earlier)
            results.append([move_s, copy_s, new_bytes, cluster.peak_bytes])
            cluster.destroy_worker(f"w{move}")
        cluster.run("cancel", "train")
        cluster.run("wait", "train", code=None)
    return results


def main(muster: str, gigabytes: str = "10", num_rounds: str = "3") -> None:
    rounds = [measure(os.path.abspath(muster), int(float(gigabytes) * 1e9)) for _ in range(int(num_rounds))]
    print(format_header("move", "seconds", "cp, seconds", "move / cp", "stored, GB", "peak memory of a worker, MB"))
    for move, samples in enumerate(zip(*rounds, strict=True), start=1):
        move_s, copy_s, new_bytes, peak = (median(values) for values in zip(*samples, strict=True))
        ratio = median(sample[0] / sample[1] for sample in samples)
        cells = [f"{move_s:.1f}", f"{copy_s:.1f}", f"{ratio:.2f}", f"{new_bytes / 1e9:.2f}", f"{peak / 1e6:.0f}"]
        print(format_row(str(move), *cells))


if __name__ == "__main__":
    main(*sys.argv[1:])
