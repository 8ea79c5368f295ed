#!/usr/bin/env python3
"""Checks the Python files of a source tree with ruff and mypy. `make lint` and `make fmt` run it.

    target/lint-tools/bin/python tools/lint-python.py [--format] [DIRECTORY]

Files are found by walking the tree, so that no git history is needed and uncommitted files are checked too.
"""

import argparse
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

TOP = Path(__file__).resolve().parent.parent
CACHE = Path(sys.prefix) / "cache"

# The files that existed before these checks. Never add to this list.
EXEMPT = {
    "examples/python/client.py",
    "examples/python/datanode.py",
    "tests/kubernetes/kubectl.py",
    "tests/kubernetes/network_policy.py",
    "tests/kubernetes/run.py",
    "tools/dashboard-picture.py",
}
NOT_SOURCE = {".git", "target", "examples/python/generated"}
# A directory with one of these files is a build directory, a cache or a virtual environment.
NOT_SOURCE_MARKERS = ("CACHEDIR.TAG", "pyvenv.cfg")


def is_python(path: Path) -> bool:
    """Returns whether the file's suffix names Python or, if it has no suffix, its `#!` line does."""
    if not path.is_file():
        return False
    if path.suffix:
        return path.suffix in (".py", ".pyi")
    with path.open("rb") as file:
        line = file.readline(200)
    return line.startswith(b"#!") and b"python" in line


def is_test(path: Path) -> bool:
    return "tests" in path.parts[:-1] or path.name.startswith("test_") or path.stem.endswith("_test")


def python_files(directory: Path) -> Iterator[Path]:
    """Yields the files to check below a directory that is relative to the top of the tree."""
    for path in sorted(directory.iterdir()):
        if path.is_symlink() or path.as_posix() in EXEMPT | NOT_SOURCE:
            continue
        if is_python(path):
            yield path
        elif path.is_dir() and not any((path / marker).exists() for marker in NOT_SOURCE_MARKERS):
            yield from python_files(path)


def run(tool: str, *arguments: str | Path) -> bool:
    """Runs a tool of this virtual environment. Returns whether it succeeded."""
    print("+", tool, *arguments, flush=True)
    environment = os.environ | {"RUFF_CACHE_DIR": str(CACHE / "ruff"), "MYPY_CACHE_DIR": str(CACHE / "mypy")}
    return subprocess.run([Path(sys.prefix, "bin", tool), *arguments], env=environment).returncode == 0


def main() -> int:
    parser = argparse.ArgumentParser(description="Checks Python files with ruff and mypy.")
    parser.add_argument("--format", action="store_true", help="format the files instead of checking them")
    parser.add_argument("directory", nargs="?", type=Path, default=TOP, help="the top of the source tree")
    options = parser.parse_args()
    os.chdir(options.directory)
    files = list(python_files(Path()))
    if not files:
        return 0
    ruff_config = f"--config={TOP / 'ruff.toml'}"
    if options.format:
        return 0 if run("ruff", "format", ruff_config, *files) else 1
    passed = [run("ruff", "check", ruff_config, *files), run("ruff", "format", "--check", ruff_config, *files)]
    # One run per file: mypy rejects two scripts with the same name in one run.
    passed += [run("mypy", f"--config-file={TOP / 'mypy.ini'}", file) for file in files if not is_test(file)]
    return 0 if all(passed) else 1


if __name__ == "__main__":
    sys.exit(main())
