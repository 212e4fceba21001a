"""Train every example on one rank and on two ranks with a kill, and write the table in examples/README.md.

The exit code is 1 if an example fails, misses its target, or ends with other parameters after the kill.
"""

import argparse
import shutil
import sys
import traceback
from pathlib import Path

import builtin
import pretrained
import programs
from example import ROOT, Example, GalleryError, Trained, Workspace
from table import Record, replace_table
from training import LateKillError, train_on_one_rank, train_with_kill

EXAMPLES = [*builtin.EXAMPLES, *programs.EXAMPLES, *pretrained.EXAMPLES]
README = ROOT / "examples/README.md"


def main() -> int:
    options = parse_options()
    selected = [example for example in EXAMPLES if not options.names or example.name in options.names]
    paths = {example.name: options.work / example.name / "result.json" for example in EXAMPLES}
    to_run = [] if options.table_only else selected
    for example in to_run:
        print(f"{example.name}: {example.command}", flush=True)
        path = paths[example.name]
        if not options.rescore:
            measure(example, options.muster, path.parent).save(path)
        elif path.exists():
            record = Record.load(path)
            record.score = example.score(Trained(options.muster, path.parent / "one-rank"))
            record.save(path)

    records = {name: Record.load(path) for name, path in paths.items() if path.exists()}
    if not options.no_table:
        README.write_text(replace_table(README.read_text(), EXAMPLES, records))
    for example in selected:
        print(f"{example.name}: {summarize(records[example.name]) if example.name in records else 'not run'}")
    return int(any(example.name not in records or records[example.name].problems() for example in selected))


def parse_options() -> argparse.Namespace:
    names = [example.name for example in EXAMPLES]
    assert len(set(names)) == len(names), "the names of the examples are unique"
    parser = argparse.ArgumentParser(description=__doc__, epilog=f"examples: {', '.join(names)}")
    parser.add_argument("names", nargs="*", metavar="NAME", help="the examples to run (default: all)")
    parser.add_argument("--muster", default="muster", metavar="BINARY", help="default: the one on the PATH")
    parser.add_argument(
        "--work", type=Path, default=ROOT / "target/gallery", metavar="DIR", help="for runs and results"
    )
    parser.add_argument("--no-table", action="store_true", help="leave the README as it is")
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--table-only", action="store_true", help="write the table from the stored results")
    mode.add_argument("--rescore", action="store_true", help="score the stored runs again, without training")
    options = parser.parse_args()
    if unknown := [name for name in options.names if name not in names]:
        parser.error(f"unknown example {unknown[0]!r}; choose from {', '.join(names)}")
    binary = shutil.which(options.muster)
    if not binary and not options.table_only:
        parser.error(f"cannot find {options.muster!r}; install it with `pip install ./python`, or pass --muster")
    options.muster, options.work = binary and Path(binary).absolute(), options.work.resolve()
    return options


def measure(example: Example, binary: Path, folder: Path) -> Record:
    """Prepare, train and score an example in ``folder``, replacing any earlier runs there."""
    prepared = Workspace(binary, folder / "prepared")
    one_rank, two_ranks = Trained(binary, folder / "one-rank"), Trained(binary, folder / "two-ranks")
    (folder / "result.json").unlink(missing_ok=True)
    for workspace in prepared, one_rank, two_ranks:
        shutil.rmtree(workspace.folder, ignore_errors=True)
        workspace.create()
    record = Record(example.command)
    try:
        if example.prepare:
            example.prepare(prepared)
        for path in prepared.folder.iterdir():
            if path.name not in ("examples", "state"):
                (one_rank.folder / path.name).symlink_to(path)
                (two_ranks.folder / path.name).symlink_to(path)
        record.cpu_s = train_on_one_rank(example, one_rank)
        record.steps, record.one_rank_hash = one_rank.finished["step"], one_rank.finished["arena_hash"]
        record.score = example.score(one_rank)
        print(f"  one rank: {record.score.result} ({record.cpu_s:.0f} s of CPU)", flush=True)
        record.recovered_at_step = train_with_early_kill(example, two_ranks, record.steps)
        record.two_ranks_hash = two_ranks.finished["arena_hash"]
    except Exception as error:  # One broken example must not stop the others.
        record.error = str(error) if isinstance(error, GalleryError) else traceback.format_exc()
        print(record.error, file=sys.stderr)
    if record.two_ranks_hash and record.two_ranks_hash == record.one_rank_hash:
        # The checkpoints can be large, and equal those of the first run.
        shutil.rmtree(two_ranks.folder / "state")
    return record


def train_with_early_kill(example: Example, trained: Trained, num_steps: int) -> int:
    """Kill a rank after a third of the steps, or earlier if the job is so fast that it outruns the kill."""
    for divisor in 3, 6, 12:
        try:
            return train_with_kill(example, trained, max(1, num_steps // divisor))
        except LateKillError:
            shutil.rmtree(trained.folder / "state")
    return train_with_kill(example, trained, 1)


def summarize(record: Record) -> str:
    scores = [record.score.result, f"reference: {record.score.reference}"] if record.score else []
    outcome = record.problems() or [f"same hash after a kill at step {record.recovered_at_step} of {record.steps}"]
    return "; ".join([*scores, *outcome])


if __name__ == "__main__":
    sys.exit(main())
