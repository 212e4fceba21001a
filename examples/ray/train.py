"""A Ray driver that trains a small classifier with one actor per node. Start it with launch.sh.

The actors average their gradients with torch.distributed. Only the driver reads and writes the checkpoint.
"""

import argparse
import io
import os
import tempfile
from pathlib import Path

import ray
import torch
import torch.distributed as dist
import torch.nn.functional as F
from ray.util.placement_group import placement_group
from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy
from torch import nn

SAMPLES_PER_ACTOR = 64
JOIN_TIMEOUT_S = 300


class Trainer:
    """One data parallel replica, which learns whether a point lies outside the unit circle."""

    def __init__(self, rank: int, num_ranks: int) -> None:
        self.rank = rank
        self.num_ranks = num_ranks
        # Ray shows an actor only its own GPU.
        self.device = torch.device("cuda:0" if ray.get_gpu_ids() else "cpu")
        torch.manual_seed(0)
        self.model = nn.Sequential(nn.Linear(2, 32), nn.ReLU(), nn.Linear(32, 2)).to(self.device)
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=0.01)
        self.step = 0

    def listen(self) -> tuple[str, int]:
        """Start the process group's store on a free port, because Ray's head has MASTER_PORT."""
        host = ray.util.get_node_ip_address()
        self.store = dist.TCPStore(host, port=0, is_master=True, wait_for_workers=False)
        return host, self.store.port

    def connect(self, host: str, port: int) -> None:
        backend = "nccl" if self.device.type == "cuda" else "gloo"
        dist.init_process_group(backend, store=dist.TCPStore(host, port), rank=self.rank, world_size=self.num_ranks)

    def train(self, until_step: int) -> float:
        """Train at least one step, and return this replica's last loss."""
        for step in range(self.step, until_step):
            # The samples depend only on the step and the rank, so a resumed run sees the same ones.
            generator = torch.Generator().manual_seed(step * self.num_ranks + self.rank)
            points = torch.randn(SAMPLES_PER_ACTOR, 2, generator=generator).to(self.device)
            loss = F.cross_entropy(self.model(points), (points.norm(dim=1) > 1).long())
            self.optimizer.zero_grad()
            (loss / self.num_ranks).backward()
            for parameter in self.model.parameters():
                assert parameter.grad is not None
                dist.all_reduce(parameter.grad)
            self.optimizer.step()
        self.step = until_step
        return loss.item()

    def save(self) -> bytes:
        """Return the state as bytes, because the driver may be unable to unpickle tensors on a GPU."""
        state = {"step": self.step, "model": self.model.state_dict(), "optimizer": self.optimizer.state_dict()}
        buffer = io.BytesIO()
        torch.save(state, buffer)
        return buffer.getvalue()

    def load(self, checkpoint: bytes) -> int:
        """Restore the state, and return its step."""
        state = torch.load(io.BytesIO(checkpoint), map_location="cpu")
        self.model.load_state_dict(state["model"])
        self.optimizer.load_state_dict(state["optimizer"])
        self.step = state["step"]
        return self.step


def start_trainers(num_nodes: int) -> list["ray.actor.ActorProxy[Trainer]"]:
    """Wait for all nodes, and start a connected actor on each."""
    num_gpus = 1 if ray.cluster_resources().get("GPU") else 0
    group = placement_group([{"CPU": 1, "GPU": num_gpus}] * num_nodes, strategy="STRICT_SPREAD")
    ray.get(group.ready(), timeout=JOIN_TIMEOUT_S)
    trainers = []
    for rank in range(num_nodes):
        strategy = PlacementGroupSchedulingStrategy(group, placement_group_bundle_index=rank)
        actor = ray.remote(Trainer).options(num_cpus=1, num_gpus=num_gpus, scheduling_strategy=strategy)
        trainers.append(actor.remote(rank, num_nodes))
    host, port = ray.get(trainers[0].listen.remote())
    ray.get([trainer.connect.remote(host, port) for trainer in trainers])
    return trainers


def write_atomically(path: Path, content: bytes) -> None:
    """Replace a file, so that a crash at any moment leaves either the old content or the new."""
    with tempfile.NamedTemporaryFile(dir=path.parent, prefix=f".{path.name}.", delete=False) as file:
        file.write(content)
        file.flush()
        os.fsync(file.fileno())
    os.replace(file.name, path)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--checkpoint", type=Path, default=Path("checkpoint.pt"), help="resumed if it exists")
    parser.add_argument("--steps", type=int, default=200)
    parser.add_argument("--checkpoint-every", type=int, default=50)
    options = parser.parse_args()
    if options.checkpoint_every < 1:
        parser.error("--checkpoint-every must be at least 1")
    options.checkpoint.parent.mkdir(parents=True, exist_ok=True)

    # RAY_ADDRESS names this job's cluster.
    ray.init()
    trainers = start_trainers(num_nodes=int(os.environ["NNODES"]))
    step = 0
    if options.checkpoint.exists():
        checkpoint = ray.put(options.checkpoint.read_bytes())
        step = ray.get([trainer.load.remote(checkpoint) for trainer in trainers])[0]
        print(f"resumed at step {step}")
    while step < options.steps:
        step = min(step + options.checkpoint_every, options.steps)
        losses = ray.get([trainer.train.remote(step) for trainer in trainers])
        write_atomically(options.checkpoint, ray.get(trainers[0].save.remote()))
        print(f"step {step}: loss {sum(losses) / len(losses):.4f}")


if __name__ == "__main__":
    main()
