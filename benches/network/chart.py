"""Plot the README's figure: the progress of Muster, torchft and torchrun through the same failures.

python -m benches.network.chart CURVES docs/images/goodput.svg

CURVES is the file from `python -m benches.network.goodput --curves CURVES`. Requires matplotlib.
"""

import sys
from itertools import accumulate
from pathlib import Path
from typing import Any

import matplotlib.pyplot as plt

from .failing_job import System
from .goodput import OUTAGE_STEPS, STEP_S
from .progress import Curve

# The name and the colour of each line.
LINES = {
    System.DEVICE_STATE.value: ("Muster", "#12355b"),
    System.TORCHFT.value: ("torchft, which skips the samples of a missing machine", "#ee8133"),
    System.TORCHRUN.value: ("torchrun", "#8c959f"),
}
FAILURE_COLOUR = "#c8372d"


def main(curves_path: str, image_path: str) -> None:
    curves = [curve for curve in Curve.read_all(Path(curves_path)) if curve.system in LINES]
    shard_counts = sorted({curve.num_shards for curve in curves})
    plt.rcParams.update({"svg.fonttype": "none", "font.size": 11, "axes.spines.top": False, "axes.spines.right": False})
    figure, (panels,) = plt.subplots(
        ncols=len(shard_counts), squeeze=False, sharey=True, figsize=(8.4, 3.9), layout="constrained"
    )
    end_s = min(curve.times_s[-1] for curve in curves)
    for panel, num_shards in zip(panels, shard_counts, strict=True):
        draw(panel, [curve for curve in curves if curve.num_shards == num_shards], end_s)
    panels[0].set(ylabel="samples trained")
    figure.legend(handles=panels[0].lines[: len(LINES)], loc="outside lower center", ncols=len(LINES), frameon=False)
    figure.suptitle("Four emulated machines. Dotted: a program is killed. Shaded: a machine is down.", fontsize=12)
    figure.savefig(image_path, metadata={"Date": None})


def draw(panel: Any, curves: list[Curve], end_s: float) -> None:
    """Draw the jobs of one number of shards."""
    for curve in curves:
        name, colour = LINES[curve.system]
        panel.step([0, *curve.times_s], [0, *accumulate(curve.num_samples)], where="post", color=colour, label=name)
    first = curves[0]
    for time_s in first.kills_s:
        panel.axvline(time_s, color=FAILURE_COLOUR, linestyle=":", linewidth=1)
    for time_s in first.outages_s:
        panel.axvspan(time_s, time_s + OUTAGE_STEPS * STEP_S, color=FAILURE_COLOUR, alpha=0.1, linewidth=0)
    panel.set(title=f"{first.num_shards} shards", xlabel="seconds", xlim=(0, end_s))


if __name__ == "__main__":
    main(*sys.argv[1:])
