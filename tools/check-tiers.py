#!/usr/bin/env python3
"""Checks that each Rust test belongs to exactly one tier of .config/nextest.toml. `make check-tiers` runs it.

A test also escapes every tier if it is ignored, or if its file is not declared as a module.
"""

import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

TOP = Path(__file__).resolve().parent.parent

# The profiles that a make target runs, without those that only repeat tests.
TIERS = ["quick", "contracts", "clusters", "system", "interruptions", "simulations", "planted", "tools"]

# These write a fixture, measure, or run as the child of another test.
MAY_BE_IGNORED = {
    "datanode-object tests::backups::write_fixture",
    "datanode-object tests::layout::write_fixture",
    "datanode-reference region::tests::writer_process",
    "metasrv-server heartbeat::tests::what_a_steady_heartbeat_costs",
}


def list_tests(profile: str, *options: str) -> set[str]:
    """Returns the tests that a profile selects, each as its program and its name."""
    command = [
        os.environ.get("CARGO", "cargo"),
        "nextest",
        "list",
        "--workspace",
        "--cargo-quiet",
        "--message-format=json",
    ]
    listed = subprocess.run([*command, "--profile", profile, *options], cwd=TOP, check=True, stdout=subprocess.PIPE)
    return {
        f"{program} {name}"
        for program, suite in json.loads(listed.stdout)["rust-suites"].items()
        for name, test in suite.get("testcases", {}).items()
        if test["filter-match"]["status"] == "matches"
    }


def misplaced_tests() -> Iterator[str]:
    """Describes each test that is in no tier or in several, and each tier without a test."""
    tiers = {tier: list_tests(tier) for tier in TIERS}
    yield from (f"the tier {tier} has no test" for tier, tests in tiers.items() if not tests)
    for test in sorted(list_tests("default", "--run-ignored=all") - MAY_BE_IGNORED):
        found = [tier for tier, tests in tiers.items() if test in tests]
        if not found:
            yield f"{test} belongs to no tier. Add it to a profile in .config/nextest.toml, and do not ignore it"
        elif len(found) > 1:
            yield f"{test} belongs to the tiers {' and '.join(found)}. Keep it in one profile of .config/nextest.toml"


def undeclared_files() -> Iterator[str]:
    """Describes each file of the system, chaos and benchmark tests that no program compiles."""
    for directory in [TOP / "tests/tests", *sorted(TOP.glob("tests/*/tests"))]:
        root = directory / ("main.rs" if (directory / "main.rs").exists() else "system.rs")
        for path in sorted(directory.rglob("*.rs")):
            module = path.parent if path.name == "mod.rs" else path.with_suffix("")
            if path == root or path.name == "system_quick.rs":
                continue
            parent = root if module.parent == directory else module.parent / "mod.rs"
            if not parent.exists():
                parent = module.parent.with_suffix(".rs")
            if not parent.exists() or not re.search(
                rf"^(pub\S* )?mod {module.name};", parent.read_text(), re.MULTILINE
            ):
                cure = f"Add `mod {module.name};` to {parent.relative_to(TOP)}"
                yield f"{path.relative_to(TOP)} belongs to no tier. {cure}"


def main() -> int:
    try:
        errors = [*undeclared_files(), *misplaced_tests()]
    except subprocess.CalledProcessError as error:
        errors = [f"cannot list the tests: {' '.join(error.cmd)} has failed"]
    for line in errors:
        print(f"error: {line}", file=sys.stderr)
    return 1 if errors else 0


if __name__ == "__main__":
    sys.exit(main())
