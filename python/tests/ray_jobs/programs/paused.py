"""Runs a driver, and pauses it between writing its second checkpoint and renaming it.

Usage: paused.py FOLDER DRIVER [ARGUMENT...]. The driver reports to FOLDER/paused, and waits for FOLDER/continue.
"""

import json
import os
import runpy
import sys
import time
from pathlib import Path

import ray

folder = Path(sys.argv[1])
replace = os.replace


def pause_and_replace(source, target):
    if Path(target).name == "checkpoint.pt" and Path(target).exists() and not (folder / "paused").exists():
        nodes = [node["NodeManagerHostname"] for node in ray.nodes()]
        report = {"head": os.uname().nodename, "nodes": sorted(nodes), "address": os.environ["RAY_ADDRESS"]}
        (folder / "report").write_text(json.dumps(report))
        replace(folder / "report", folder / "paused")
        while not (folder / "continue").exists():
            time.sleep(0.05)
    replace(source, target)


os.replace = pause_and_replace
del sys.argv[:2]
runpy.run_path(sys.argv[0], run_name="__main__")
