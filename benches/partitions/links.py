"""Steps of a whole model on two ranks: without and with overlap, and over one stream and four.

python benches/partitions/links.py MUSTER [ROUNDS]

Needs root, as choice.py does. Printed are the medians of a step in milliseconds, and the median of the rounds' ratios.
"""

import sys
from statistics import median

from runs import TCP, gpt, job, shaped, throttled, train

MODELS = {
    "gpt": gpt(8, 4, 256, 128, 8, 2, 8),
    "mlp": job(
        "digits/mlp.toml",
        "model.hidden=[768,768,768,768,768,768] train.global_batch_size=1024 train.logical_shards=2 train.steps=10"
        " workers.max=2",
    ),
}
LINKS = {"shared memory": [], "TCP on loopback": TCP, "TCP at 2 Gbit/s": throttled(2)}


def throttled_streams() -> list[str]:
    """Each direction of a stream gets one of 256 queues of 500 Mbit/s, by four bits of both ports; two may share."""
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
    if len({run.bits() for runs in rounds for run in runs}) != 1:
        raise SystemExit(f"the bits depend on {variable}")
    first, second = (median(runs[way].step_ms() for runs in rounds) for way in (0, 1))
    ratio = median(runs[0].step_ms() / runs[1].step_ms() for runs in rounds)
    return f"{first:.0f}, {second:.0f} ({ratio:.2f})"


def main(muster: str, num_rounds: str = "5") -> None:
    rows = [(link, before, "MUSTER_OVERLAP", ("off", "on")) for link, before in LINKS.items()]
    rows.append(("TCP at 0.5 Gbit/s a stream", throttled_streams(), "MUSTER_STREAMS", ("1", "4")))
    print(f"| link | compared | {' | '.join(MODELS)} |\n|---|---|---|---|")
    for link, before, variable, values in rows:
        cells = [compare([*before, muster], model, variable, values, int(num_rounds)) for model in MODELS.values()]
        print(f"| {link} | `{variable}` {', '.join(values)} | {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
