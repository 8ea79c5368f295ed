"""Checks that the Rust code in the manual is quoted from code that compiles.

Each `rust` block needs the comment `<!-- test: source=PATH -->` on the line before it. PATH is a Rust file of this
workspace, or several with commas between them. The lines of the block must appear in that file in the same order, as
code or in a doc test. A page may omit lines, change the indentation, and have comments of its own.
"""

import re
import sys
from collections.abc import Iterator
from pathlib import Path

from pages import ROOT, Block, read_blocks

PAGES = ["docs/**/*.md", "examples/README.md", "examples/*/README.md"]

# tests/tests/shard/example.rs checks this page, and the top README.
CHECKED_ELSEWHERE = {"docs/start/first-service.md"}

# The fences of a doc comment whose contents rustdoc compiles.
COMPILED_FENCES = {"```", "```rust", "```no_run"}

DOC_COMMENT = re.compile(r"\s*//[/!](.*)")
COMMENT = re.compile(r"(^|\s)//.*")


def without_comment(line: str) -> str:
    return COMMENT.sub("", line).strip()


def runs_doc_tests(source: Path) -> bool:
    """Returns whether `cargo test --doc` compiles the doc comments of this file."""
    crate = next(folder for folder in source.parents if (folder / "Cargo.toml").exists())
    is_in_library = (
        source.is_relative_to(crate / "src") and (crate / "src/lib.rs").exists() and source.name != "main.rs"
    )
    return is_in_library and "doctest = false" not in (crate / "Cargo.toml").read_text()


def compiled_lines(source: Path) -> Iterator[str]:
    """Yields the lines of a Rust file that the compiler sees, including those of its doc tests."""
    has_doc_tests, fence = runs_doc_tests(source), None
    for line in source.read_text().splitlines():
        if not (doc := DOC_COMMENT.fullmatch(line)):
            yield without_comment(line)
        elif (text := doc[1].strip()).startswith("```"):
            fence = None if fence else text
        elif has_doc_tests and fence in COMPILED_FENCES:
            yield without_comment(text.removeprefix("# "))


def find_fault(block: Block) -> str | None:
    """Returns why the block is not a quotation of compiled code, or None if it is one."""
    names = block.options.get("source")
    if not names:
        return "write `<!-- test: source=PATH -->` on the line before the block"
    sources = [ROOT / name for name in names.split(",")]
    if not all(source.suffix == ".rs" and source.is_file() for source in sources):
        return f"{names} is not a Rust file"
    quoted = list(filter(None, map(without_comment, block.text.splitlines())))
    if not quoted:
        return "the block has no code"
    remaining = (line for source in sources for line in compiled_lines(source))
    for line in quoted:
        if line not in remaining:
            return f"{names} lacks this line, or has it in another order: {line}"
    return None


def main() -> None:
    paths = [path for pattern in PAGES for path in ROOT.glob(pattern)]
    pages = sorted({str(path.relative_to(ROOT)) for path in paths} - CHECKED_ELSEWHERE)
    blocks = [block for page in pages for block in read_blocks(page) if block.language == "rust"]
    faults = [f"{block.location}: {fault}" for block in blocks if (fault := find_fault(block))]
    for fault in faults:
        print(fault)
    print(f"{len(blocks) - len(faults)} passed, {len(faults)} failed")
    sys.exit(1 if faults or not blocks else 0)


if __name__ == "__main__":
    main()
