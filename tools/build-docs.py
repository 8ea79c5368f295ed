#!/usr/bin/env python3
"""Builds the manual in docs/ as a site that works from local files, and checks the site's links. `make docs` runs it.

    tools/build-docs.py DIRECTORY

Needs mdbook and mdbook-mermaid on the PATH. The pages are plain Markdown, so mdBook gets an adapted copy of them.
"""

import argparse
import os
import re
import shutil
import subprocess
import sys
import tempfile
from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import unquote, urlsplit

TOP = Path(__file__).resolve().parent.parent
DOCS = TOP / "docs"
INDEX = DOCS / "README.md"

# Matches code too, so that text in code is never taken for a link.
CODE_OR_LINK = re.compile(r"(?P<ticks>`+).*?(?P=ticks)|\[(?P<text>[^\[\]]*)\]\((?P<target>[^()\s]+)\)", re.DOTALL)


def adapt_links(page: Path) -> str:
    """Returns the text of a page, with links that work on the site.

    The site has only the files in docs/. A link to another file of the repository becomes that file's path.
    """

    def adapt(found: re.Match[str]) -> str:
        if found["ticks"] or (url := urlsplit(found["target"])).scheme or not url.path:
            return found[0]
        file = (page.parent / url.path).resolve()
        if file == INDEX:
            # mdBook renames this page, but not the links to it.
            return f"[{found['text']}]({found['target'].replace('README.md', 'index.md')})"
        if file.is_relative_to(DOCS):
            return found[0]
        path = f"`{file.relative_to(TOP)}`"
        return path if found["text"].strip("`") == path.strip("`") else f"{found['text']} ({path} in the repository)"

    return CODE_OR_LINK.sub(adapt, page.read_text())


def summary(index: str) -> str:
    """Returns mdBook's table of contents: each heading of the index, with the pages that start an item of its list."""
    lines, part = ["[Overview](README.md)"], ""
    for line in index.splitlines():
        if line.startswith("## "):
            part = f"\n{line[1:]}\n\n"
        elif item := re.match(r" *- \[.*?\]\([^#()]+\.md\)", line):
            lines.append(part + item[0])
            part = ""
    return "\n".join(lines) + "\n"


def build(site: Path) -> None:
    with tempfile.TemporaryDirectory() as directory:
        book = Path(directory)
        source = book / "src"
        shutil.copytree(DOCS, source)
        for page in DOCS.rglob("*.md"):
            (source / page.relative_to(DOCS)).write_text(adapt_links(page))
        (source / "SUMMARY.md").write_text(summary((source / INDEX.name).read_text()))
        shutil.copy(TOP / "tools/book.toml", book)
        # This copies Mermaid into the book, so that diagrams need no network.
        subprocess.run(["mdbook-mermaid", "install", book], check=True, env=os.environ | {"RUST_LOG": "warn"})
        subprocess.run(["mdbook", "build", book, "--dest-dir", site], check=True)


class Page(HTMLParser):
    """The anchors, links and resources of a built page."""

    def __init__(self, file: Path) -> None:
        super().__init__()
        self.anchors = {""}
        self.links: list[str] = []
        self.resources: list[str] = []
        self.feed(file.read_text())

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        for name, value in attrs:
            if value and name == "id":
                self.anchors.add(value)
            elif value and name in ("href", "src"):
                (self.links if tag == "a" else self.resources).append(value)


def find_faults(site: Path) -> list[str]:
    """Returns the site's broken links, and the resources that it would load from the network."""
    pages = {file: Page(file) for file in sorted(site.rglob("*.html"))}
    faults = []
    for file, page in pages.items():
        for target in page.links + page.resources:
            url = urlsplit(target)
            if url.scheme or url.netloc:
                if target in page.resources:
                    faults.append(f"{file}: {target} needs the network")
                continue
            linked = (file.parent / unquote(url.path)).resolve() if url.path else file
            if not linked.exists() or (linked in pages and unquote(url.fragment) not in pages[linked].anchors):
                faults.append(f"{file}: {target} does not exist")
    return faults


def main() -> int:
    parser = argparse.ArgumentParser(description="Builds the manual as a site, and checks its links.")
    parser.add_argument("directory", type=Path, help="where to put the site; mdBook empties it first")
    site = parser.parse_args().directory.resolve()
    if missing := [name for name in ("mdbook", "mdbook-mermaid") if not shutil.which(name)]:
        sys.exit(f"error: the PATH lacks {' and '.join(missing)}. Run: make docs")
    build(site)
    faults = find_faults(site)
    print("\n".join(faults) or f"Open {site / 'index.html'}")
    return 1 if faults else 0


if __name__ == "__main__":
    sys.exit(main())
