"""What `workers.partition = "auto"` chooses, beside every partition that a job can ask for.

python benches/partitions/choice.py MUSTER [ROUNDS]

Needs root: a slow link is the loopback of a network namespace, throttled by `tc`. Each round runs all partitions, one
after the other, and begins with another one. Printed are the medians of a step in milliseconds, and the median of the
rounds' ratios to the partition beside which that is worst.
"""

import sys
from collections import deque
from statistics import median

from runs import Run, gpt, job, settings, throttled, train

MODELS = {
    "gpt": gpt(4, 4, 192, 64, 8, 8, 10),
    "mlp": job(
        "digits/mlp.toml",
        "model.hidden=[512,512,512,512,512,512,512] train.global_batch_size=512 train.logical_shards=8 train.steps=10",
    ),
    "cnn": job(
        "digits/job.toml", "model.channels=[64,128] train.global_batch_size=512 train.logical_shards=8 train.steps=14"
    ),
}
CLUSTERS: dict[str, tuple[int, list[str]]] = {
    "2 ranks": (2, []),
    "3 ranks": (3, []),
    "4 ranks on 1 Gbit/s": (4, throttled(1)),
}


def compare(muster: list[str], model: list[str], ranks: int, num_rounds: int) -> str:
    ways = {name: f"workers.partition={name}" for name in ("auto", "whole", "segments")}
    for stages in (stages for stages in range(1, ranks + 1) if ranks % stages == 0):
        ways[f"stages={stages}"] = f"workers.partition=stages workers.stages={stages}"
    runs: dict[str, list[Run]] = {name: [] for name in ways}
    order = deque(ways.items())
    for _ in range(num_rounds):
        order.rotate()
        for name, way in order:
            runs[name].append(train(muster, model + settings(f"workers.redundancy=shadow {way}"), ranks))
    if len({run.bits() for of_way in runs.values() for run in of_way}) != 1:
        raise SystemExit("the partitions end in different bits")
    times = {name: median(run.step_ms() for run in of_way) for name, of_way in runs.items()}
    auto = times.pop("auto")
    told = [run.of_kind("partition")[0] for run in runs["auto"]]
    chosen, expected = " or ".join(sorted({one["name"] for one in told})), median(one["step_ms"] for one in told)
    others = ", ".join(f"{name} {time:.0f}" for name, time in times.items())
    ratio = max(
        median(ours.step_ms() / other.step_ms() for ours, other in zip(runs["auto"], runs[name], strict=True))
        for name in times
    )
    return f"{chosen} | {expected:.0f} | {auto:.0f} | {others} | {ratio:.2f}"


def main() -> None:
    print("| model | cluster | chosen | expected | took | by hand | beside the best |\n|---|---|---|---|---|---|---|")
    for name, model in MODELS.items():
        for cluster, (ranks, before) in CLUSTERS.items():
            row = compare([*before, sys.argv[1]], model, ranks, int(sys.argv[2]) if len(sys.argv) > 2 else 3)
            print(f"| {name} | {cluster} | {row} |", flush=True)


if __name__ == "__main__":
    main()
