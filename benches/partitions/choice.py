"""Compare the choice made by `workers.partition = "auto"` with every partitioning that a job can request.

python benches/partitions/choice.py MUSTER [ROUNDS]

Requires root: the slow link is the loopback interface of a network namespace, throttled with `tc`. Each round runs all
partitionings in turn, starting with a different one. Prints median step times in milliseconds, and the slowdown of
"auto" relative to the best manual partitioning (the median over rounds).
"""

import sys
from collections import deque
from statistics import median

from runs import Run, gpt, job, settings, throttled, train

MODELS = {
    "gpt": gpt(layers=4, heads=4, width=192, context=64, batch=8, shards=8, steps=10),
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
    variants = {name: f"workers.partition={name}" for name in ("auto", "whole", "segments")}
    for stages in range(1, ranks + 1):
        if ranks % stages == 0:
            variants[f"stages={stages}"] = f"workers.partition=stages workers.stages={stages}"
    runs: dict[str, list[Run]] = {name: [] for name in variants}
    order = deque(variants.items())
    for _ in range(num_rounds):
        order.rotate()
        for name, variant in order:
            runs[name].append(train(muster, model + settings(f"workers.redundancy=shadow {variant}"), ranks))
    if len({run.hashes() for variant_runs in runs.values() for run in variant_runs}) != 1:
        raise SystemExit("the partitionings do not give bitwise-identical results")
    times = {name: median(run.step_ms() for run in variant_runs) for name, variant_runs in runs.items()}
    auto = times.pop("auto")
    plans = [run.events_of_kind("partition")[0] for run in runs["auto"]]
    chosen = " or ".join(sorted({plan["name"] for plan in plans}))
    expected = median(plan["step_ms"] for plan in plans)
    others = ", ".join(f"{name} {time:.0f}" for name, time in times.items())
    ratio = max(
        median(ours.step_ms() / other.step_ms() for ours, other in zip(runs["auto"], runs[name], strict=True))
        for name in times
    )
    return f"{chosen} | {expected:.0f} | {auto:.0f} | {others} | {ratio:.2f}"


def main() -> None:
    num_rounds = int(sys.argv[2]) if len(sys.argv) > 2 else 3
    print("| model | cluster | chosen | predicted | measured | manual | ratio to best |\n|---|---|---|---|---|---|---|")
    for name, model in MODELS.items():
        for cluster, (ranks, prefix) in CLUSTERS.items():
            row = compare([*prefix, sys.argv[1]], model, ranks, num_rounds)
            print(f"| {name} | {cluster} | {row} |", flush=True)


if __name__ == "__main__":
    main()
