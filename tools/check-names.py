#!/usr/bin/env python3
"""Fails if a name in a release's reference pages is gone from this tree's, and the changelog does not mention it.

    tools/check-names.py SOURCES_OF_THE_RELEASE

A name is code in a heading or in the first column of a table, or an environment variable in the second column.
"""

import re
import sys
from pathlib import Path

TOP = Path(__file__).resolve().parent.parent

# On these pages, a name belongs to its section: a flag to its command, and a field to its object.
SECTIONED = {"console-api.md", "datanode-flags.md", "metactl-commands.md", "metactl-json.md", "metasrv-commands.md"}
CODE = re.compile(r"`([^`]+)`")
# A flag's placeholder, and a positional argument, are no names.
PLACEHOLDER = re.compile(r" ?[<\[][A-Z].*| <.*")


def names(tree: Path) -> set[tuple[str, str]]:
    """Returns each name with its section, which is empty if the name means the same everywhere."""
    found: set[tuple[str, str]] = set()
    for page in (tree / "docs/reference").glob("*.md"):
        sections = [""]
        for line in page.read_text().splitlines():
            if heading := re.fullmatch(r"#{2,} (.*)", line):
                found.update(("", name) for name in CODE.findall(line))
                sections = heading[1].split(", ") if page.name in SECTIONED else [""]
            elif line.startswith("|"):
                first, second, *_ = re.split(r"(?<!\\)\|", line)[1:]
                variables = re.findall(r"`([A-Z]+_[A-Z_]+)`", second)
                row = [PLACEHOLDER.sub("", name) for name in CODE.findall(first)] + variables
                found.update((section, name) for section in sections for name in row if name)
    return found


def main() -> int:
    released = Path(sys.argv[1])
    release = re.findall(r"^## (\S+)", (released / "CHANGELOG.md").read_text(), re.MULTILINE)[0]
    changes = (TOP / "CHANGELOG.md").read_text().partition(f"\n## {release}")[0]
    promised = names(released)
    gone = [(section, name) for section, name in sorted(promised - names(TOP)) if f"`{name}`" not in changes]
    for section, name in gone:
        print(f"{section}: `{name}`".removeprefix(": "), "is gone. Restore it, or give an upgrade step in CHANGELOG.md")
    print(f"{len(promised) - len(gone)} passed, {len(gone)} failed")
    return 1 if gone or not promised else 0


if __name__ == "__main__":
    sys.exit(main())
