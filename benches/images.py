"""Compare the time of a restart in a container image with the time without one.

python benches/images.py MUSTER ROUNDS --image=IMAGE [--mount=...]

The image must have this Python at the same path, built in or mounted. Each round runs both, with ten kills each.
"""

import os
import sys
from statistics import median

from report.tables import Spread, format_header, format_row
from restarts import PROGRAM, measure

NUM_KILLS = 10

RUN_PROGRAM = r"""
import os, time, torch, muster
torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
run = muster.Run(model, optimizer, shards=2)
for step in run.steps(torch.randn(1000, 4), batch_size=2, epochs=1000):
    for inputs in step:
        model(inputs).mean().backward()
    optimizer.step()
    os.write(1, f"step {int(run.is_first)} {os.getpid()} {time.time()}\n".encode())
    time.sleep(0.02)
"""


def main(muster: str, num_rounds: int, image_options: list[str]) -> None:
    launcher = [muster, "run"]
    print(format_header("program", "without an image, s", "in an image, s", "ratio"))
    for name, program in [("torchrun script", PROGRAM), ("`muster.Run`", RUN_PROGRAM)]:
        plain: list[float] = []
        contained: list[float] = []
        for _ in range(num_rounds):
            plain.append(median(measure(launcher, NUM_KILLS, program)))
            contained.append(median(measure(launcher + image_options, NUM_KILLS, program)))
        ratios = [inside / outside for inside, outside in zip(contained, plain, strict=True)]
        print(format_row(name, Spread.of(plain), Spread.of(contained), Spread.of(ratios)), flush=True)


if __name__ == "__main__":
    main(os.path.abspath(sys.argv[1]), int(sys.argv[2]), sys.argv[3:])
