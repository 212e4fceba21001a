"""An MkDocs hook that adds the files outside docs/ that pages link to, so that the links also work on the site."""

import os
import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page

ROOT = Path(__file__).resolve().parents[2]
DOCS = ROOT / "docs"
PREFIX = "repository/"
# The path of a relative link, without its anchor.
LINK = re.compile(r"(?<=\]\()[\w./-]+(?=[#)])")
SOURCE_SUFFIXES = {".py", ".rs", ".sh", ".toml", ".yaml", ".yml"}


def on_files(files: Files, config: MkDocsConfig) -> Files:
    pages = sorted(DOCS.rglob("*.md"))
    while pages:
        page = pages.pop()
        for link in LINK.findall(page.read_text()):
            target = (page.parent / link).resolve()
            if not target.is_file() or files.get_file_from_path(site_path(target)):
                continue
            if target.suffix in SOURCE_SUFFIXES:
                files.append(File.generated(config, site_path(target), content=listing(target)))
            else:
                files.append(File.generated(config, site_path(target), abs_src_path=str(target)))
            if target.suffix == ".md":
                pages.append(target)
    return files


def on_page_markdown(markdown: str, page: Page, **_: object) -> str:
    if page.file.abs_src_path is None:
        return markdown
    folder = Path(page.file.abs_src_path).parent

    def relink(link: re.Match[str]) -> str:
        target = (folder / link[0]).resolve()
        if not target.is_file():
            # This is either code or a broken link, which MkDocs reports.
            return link[0]
        return os.path.relpath(site_path(target), Path(page.file.src_uri).parent)

    return LINK.sub(relink, markdown)


def site_path(path: Path) -> str:
    if path.is_relative_to(DOCS):
        return str(path.relative_to(DOCS))
    suffix = ".md" if path.suffix in SOURCE_SUFFIXES else ""
    return f"{PREFIX}{path.relative_to(ROOT)}{suffix}"


def listing(path: Path) -> str:
    """Return a page that shows a source file, and is left out of the search."""
    header = f"---\nsearch:\n  exclude: true\n---\n# {path.relative_to(ROOT)}"
    return f"{header}\n\n````{path.suffix[1:]}\n{path.read_text()}````\n"
