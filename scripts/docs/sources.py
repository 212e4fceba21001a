"""The files of the repository that the manual is compared with."""

import os
import re
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def product_code() -> Iterator[str]:
    """Yield the text of each Rust and Python file of the product, without its tests."""
    for folder, children, names in os.walk(ROOT):
        children[:] = [child for child in children if is_product_folder(Path(folder, child))]
        for name in names:
            if name.endswith((".rs", ".py")) and name != "tests.rs":
                text = Path(folder, name).read_text()
                yield re.split(r"^mod tests \{", text, flags=re.MULTILINE)[0]


def is_product_folder(path: Path) -> bool:
    if path.name.startswith(".") or (path / "pyvenv.cfg").exists():
        return False
    return path.name not in ("tests", "benches", "examples", "scripts", "target")
