"""Checks of the manual that MkDocs does not make."""

import re
import sys
from collections.abc import Iterator

from sources import ROOT, product_code

MAX_GUIDE_WORDS = 1200


def long_guides() -> Iterator[str]:
    for path in sorted(ROOT.glob("docs/guides/*.md")):
        num_words = len(re.findall(r"\w\S*", path.read_text()))
        if num_words > MAX_GUIDE_WORDS:
            yield f"{path}: {num_words} words, above {MAX_GUIDE_WORDS}; move details to the reference"


def unlisted_pages() -> Iterator[str]:
    """Report pages that a reader of the plain Markdown would not find."""
    for path in sorted(ROOT.glob("docs/*/*.md")):
        index = path.with_name("README.md")
        if not index.exists():
            index = ROOT / "docs/README.md"
        link = path.relative_to(index.parent)
        if path != index and f"({link})" not in index.read_text():
            yield f"{index}: add a link to {link}"


def unknown_messages(code: str) -> Iterator[str]:
    # Join the string literals that continue on the next line, in Rust and in Python.
    code = re.sub(r'\\\n\s*|"\n\s*f?"', "", code)
    path = ROOT / "docs/getting-started/troubleshooting.md"
    for message in re.findall(r"^> `(.*)`$", path.read_text(), re.MULTILINE):
        pattern = r"\{[^}]*\}".join(map(re.escape, message.split("...")))
        if not re.search(pattern, code):
            yield f"{path}: the code has no message {message!r}; quote the current one"


def missing_pages(code: str) -> Iterator[str]:
    for name in sorted(set(re.findall(r"(?<![\w/])docs/[\w/-]+\.md", code))):
        if not (ROOT / name).is_file():
            yield f"the code names {name}, which does not exist; find it with `git grep {name}`"


def main() -> None:
    code = "\n".join(product_code())
    problems = [*long_guides(), *unlisted_pages(), *unknown_messages(code), *missing_pages(code)]
    if problems:
        sys.exit("\n".join(problems))


if __name__ == "__main__":
    main()
