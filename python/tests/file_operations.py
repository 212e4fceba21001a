"""Applies seeded random operations to the files below the current folder, and prints each result.

Usage: ``file_operations.py SEED``. This script does not import Muster.
"""

import glob
import os
import random
import shutil
import sqlite3
import sys
import tempfile
from contextlib import closing
from pathlib import Path

NUM_OPERATIONS = 300
NAMES = ("a", "b", "c")


def append(path, text):
    with open(path, mode="a") as file:
        return file.write(text)


def create(path, _):
    os.close(os.open(path, os.O_CREAT | os.O_EXCL | os.O_WRONLY))


def save_atomically(path, text):
    with tempfile.NamedTemporaryFile("w", delete=False) as file:
        file.write(text)
    os.replace(file.name, path)


def use_temporary_file(path, _):
    with tempfile.NamedTemporaryFile(dir=path) as file:
        return os.path.exists(file.name)


def write_from_inside(path, text):
    start = os.getcwd()
    os.chdir(path)
    try:
        Path("../b").write_text(text)
        return os.path.relpath(os.getcwd(), start)
    finally:
        os.chdir(start)


def add_row(path, _):
    with closing(sqlite3.connect(f"{path[0]}.db")) as database, database:
        database.execute("create table if not exists runs (name)")
        database.execute("insert into runs values ('run')")
        return database.execute("select count(*) from runs").fetchone()


OPERATIONS = {
    "write": lambda path, text: Path(path).write_text(text),
    "append": append,
    "create": create,
    "read": lambda path, _: Path(path).read_text(),
    "makedirs": lambda path, _: os.makedirs(path),
    "remove": lambda path, _: os.remove(path),
    "rmdir": lambda path, _: os.rmdir(path),
    "rmtree": lambda path, _: shutil.rmtree(path),
    "replace": os.replace,
    "copy": shutil.copy2,
    "symlink": lambda path, other: os.symlink(other[0], path),
    "listdir": lambda path, _: sorted(os.listdir(path)),
    "glob": lambda path, _: (sorted(glob.glob(f"{path}/*")), sorted(map(str, Path(path).glob("*")))),
    "save": save_atomically,
    "temporary": use_temporary_file,
    "chdir": write_from_inside,
    "sqlite": add_row,
}


def main(seed):
    generator = random.Random(seed)
    for _ in range(NUM_OPERATIONS):
        name = generator.choice(list(OPERATIONS))
        paths = ["/".join(generator.choices(NAMES, k=generator.randint(1, 3))) for _ in range(2)]
        try:
            result = OPERATIONS[name](*paths)
        except OSError:
            result = "failed"
        print(seed, name, *paths, result)
    for folder, folders, files in sorted(os.walk(".")):
        print(folder, sorted(folders), sorted(files))


main(int(sys.argv[1]))
