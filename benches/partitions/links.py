"""Measure data-parallel step time on two ranks, with and without communication overlap, and with one or four streams.

python benches/partitions/links.py MUSTER [ROUNDS]

Requires root, like choice.py. Prints median step times in milliseconds, and the median of the per-round ratios.
"""

import sys
from statistics import median

from runs import TCP, gpt, job, shaped, throttled, train

MODELS = {
    "gpt": gpt(layers=8, heads=4, width=256, context=128, batch=8, shards=2, steps=8),
    "mlp": job(
        "digits/mlp.toml",
        "model.hidden=[768,768,768,768,768,768] train.global_batch_size=1024 train.logical_shards=2 train.steps=10"
        " workers.max=2",
    ),
}
LINKS = {"shared memory": [], "TCP on loopback": TCP, "TCP at 2 Gbit/s": throttled(2)}


def throttled_streams() -> list[str]:
    """Return a command prefix that limits each direction of each stream to 500 Mbit/s.

    Four bits of each port select one of 256 queues, so two streams may share a queue.
    """
    rules = ["qdisc add dev lo root handle 1: htb"]
    for queue in range(256):
        ports = f"match ip sport {queue // 16 * 2} 0x1e match ip dport {queue % 16 * 2} 0x1e"
        rules += [
            f"class add dev lo parent 1: classid 1:{queue + 1} htb rate 500mbit burst 128kb cburst 128kb quantum 65536",
            f"filter add dev lo parent 1: protocol ip prio 1 u32 {ports} flowid 1:{queue + 1}",
        ]
    return shaped(rules)


def compare(muster: list[str], model: list[str], variable: str, values: tuple[str, str], num_rounds: int) -> str:
    rounds = [[train(["env", f"{variable}={value}", *muster], model, 2) for value in values] for _ in range(num_rounds)]
    if len({run.hashes() for runs in rounds for run in runs}) != 1:
        raise SystemExit(f"the results depend on {variable}")
    first, second = (median(runs[variant].step_ms() for runs in rounds) for variant in (0, 1))
    ratio = median(runs[0].step_ms() / runs[1].step_ms() for runs in rounds)
    return f"{first:.0f}, {second:.0f} ({ratio:.2f})"


def main(muster: str, num_rounds: str = "5") -> None:
    rows = [(link, prefix, "MUSTER_OVERLAP", ("off", "on")) for link, prefix in LINKS.items()]
    rows.append(("TCP at 0.5 Gbit/s per stream", throttled_streams(), "MUSTER_STREAMS", ("1", "4")))
    print(f"| link | setting | {' | '.join(MODELS)} |\n|---|---|---|---|")
    for link, prefix, variable, values in rows:
        cells = [compare([*prefix, muster], model, variable, values, int(num_rounds)) for model in MODELS.values()]
        print(f"| {link} | `{variable}` {', '.join(values)} | {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
