"""Steps of a whole model on two ranks, whose reduction begins during the backward pass or behind it.

python benches/partitions/overlap.py MUSTER [ROUNDS]

Needs root, as choice.py does. Printed are the medians of a step in milliseconds, and the median of the rounds' ratios.
"""

import sys
from statistics import median

from runs import TCP, gpt, job, throttled, train

MODELS = {
    "gpt": gpt(8, 4, 256, 128, 8, 2, 8),
    "mlp": job(
        "digits/mlp.toml",
        "model.hidden=[768,768,768,768,768,768] train.global_batch_size=1024 train.logical_shards=2 train.steps=10"
        " workers.max=2",
    ),
}
LINKS = {"shared memory": [], "TCP on loopback": TCP, "TCP at 2 Gbit/s": throttled(2)}


def main(muster: str, num_rounds: str = "5") -> None:
    print("| model | link | off | on | times as fast |\n|---|---|---|---|---|")
    for name, model in MODELS.items():
        for link, before in LINKS.items():
            ways = [["env", f"MUSTER_OVERLAP={way}", *before, muster] for way in ("off", "on")]
            rounds = [[train(way, model, 2) for way in ways] for _ in range(int(num_rounds))]
            if len({run.bits() for runs in rounds for run in runs}) != 1:
                raise SystemExit(f"{name} over {link}: the bits differ")
            off, on = (median(runs[way].step_ms() for runs in rounds) for way in (0, 1))
            ratio = median(runs[0].step_ms() / runs[1].step_ms() for runs in rounds)
            print(f"| {name} | {link} | {off:.0f} | {on:.0f} | {ratio:.2f} |", flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
