"""The lines in which a program takes one process's share of some work."""

import ast
import runpy
import sys
import types

import pytest
from muster._adapter.divided_work import DividedWork
from muster._adapter.divisions import find_divisions

HEADER = "rank, size = int(os.environ['RANK']), int(os.getenv('WORLD_SIZE', 1))\n"


def find(code, **others):
    texts = {"main": HEADER + code, **others}
    found = find_divisions({path: ast.parse(text) for path, text in texts.items()})
    return {path: set(lines) for path, lines in found.items()}


@pytest.mark.parametrize(
    "code",
    [
        "rows[rank::size]",
        "rows[rank::size, 0]",
        "rows[rank::size] if size > 1 else rows",
        "rows[dist.get_rank() :: args.world_size]",
        "rows[index * size + rank]",
        "count = math.ceil(len(rows) / size); rows[rank * count : (rank + 1) * count]",
        "[row for number, row in enumerate(rows) if number % size == rank]",
        "range(accelerator.process_index, 8, accelerator.num_processes)",
        "dataset.shard(num_shards=size, index=rank)",
        "numpy.array_split(rows, size)[rank]",
        "parts = rows.chunk(size); parts[rank]",
        "self.position = rank if is_distributed else 0; rows[self.position :: size]",
        "def predict(part, *, count): rows[part::count]\npredict(rank, count=size)",
        "def predict(): rows[part::count]\ndef place(): return rank, size\npart, count = place()",
    ],
)
def test_division_is_found(code):
    assert find(code) == {"main": {2}}


@pytest.mark.parametrize(
    "code",
    [
        "print(f'rank {rank} of {size}', rank, size)",
        "if size > 1 and rank == 0: save(rows[: 8 * size])",
        "if rank == size - 1 or step % size == 0: save()",
        "cleanup(rank, size)",
        "rows[rank::size] if args.is_divided else rows",
        "args.is_divided and predict(rows[rank::size])",
        "if args.is_divided: predict(rows[rank::size])",
        "devices[rank % size]",
        "gathered = [None] * size; gathered[rank]",
        "for rank in range(size): rows[rank::size]",
        "def show(rank, size): rows[rank::size]\nshow(1, 3)",
        "def place(): start = rank * size\ndef show(): start = 1; rows[start:]",
    ],
)
def test_other_use_is_no_division(code):
    assert find(code) == {}


def test_numbers_are_followed_into_other_files():
    assert find("tools.predict(rank, size)", tools="def predict(a, b):\n rows[a::b]") == {"tools": {2}}


def test_use_of_a_share_counts_only_if_it_is_certain():
    assert find("own = rows[rank::size]\npredict(own)") == {"main": {2, 3}}
    assert find("if wanted:\n own = rows[rank::size]\npredict(own)") == {"main": {3}}
    assert find("own = rows[rank::size]\nown = rows\npredict(own)") == {"main": {2}}


@pytest.mark.parametrize("size", ["size", "args.size"])
def test_dividing_line_is_refused_only_if_it_runs_with_several_shares(tmp_path, monkeypatch, size):
    path = tmp_path / "predicting.py"
    path.write_text(f"""
import os, sys, types
def predict(work, rank, size):
    args = types.SimpleNamespace()
    args.size = size
    work.check_line(sys._getframe()); return [1, 2][rank::{size}]
def main(work):
    predict(work, int(os.getenv("RANK", 0)), int(os.getenv("WORLD_SIZE", 2)))
""")
    program = types.ModuleType("predicting")
    vars(program).update(runpy.run_path(str(path)))
    monkeypatch.setitem(sys.modules, "predicting", program)
    work = DividedWork(lambda: True, lambda name: name == "predicting", "the rest is missing")
    assert program.predict(work, 0, 1) == [1, 2]
    with pytest.raises(SystemExit, match=r"predicting.py:6 divides work by rank"):
        program.main(work)
