#!/usr/bin/env python3
"""Prints the slowest tests and modules of nextest's JUnit reports, and the message of each failure.

`tools/run-parts.sh` calls it in CI, whose log may be shown only from its end.
"""

import argparse
import sys
from collections import defaultdict
from pathlib import Path
from xml.etree import ElementTree

COUNT = 20
MESSAGE_LENGTH = 600


def read_tests(report: Path) -> list[tuple[float, str]]:
    """Returns the duration in seconds and the label of each test in the report."""
    tests = []
    for case in ElementTree.parse(report).iter("testcase"):
        label = f"{case.get('classname')} {case.get('name')}"
        if case.find("failure") is not None or case.find("error") is not None:
            label += " (FAILED)"
        tests.append((float(case.get("time", "0")), label))
    return tests


def read_failures(report: Path) -> list[str]:
    """Returns the name and the start of the message of each failed test in the report, as one line each."""
    return [
        f"{case.get('name')}: {' '.join((failure.text or failure.get('type', '')).split())[:MESSAGE_LENGTH]}"
        for case in ElementTree.parse(report).iter("testcase")
        for failure in case.findall("failure") + case.findall("error")
    ]


def print_modules(tests: list[tuple[float, str]]) -> None:
    """Prints the top-level modules whose tests took longest in sum."""
    modules: defaultdict[str, list[float]] = defaultdict(list)
    for seconds, label in tests:
        program, name = label.split()[:2]
        modules[f"{program} {name.partition('::')[0]}::" if "::" in name else program].append(seconds)
    slowest = sorted(modules.items(), key=lambda item: sum(item[1]), reverse=True)[:COUNT]
    print(f"\nThe {len(slowest)} slowest of {len(modules)} modules:")
    for module, times in slowest:
        print(f"{sum(times):7.1f}s  {len(times):4} tests  {module}")


def main() -> int:
    parser = argparse.ArgumentParser(description=f"Prints the {COUNT} slowest tests and modules of JUnit reports.")
    parser.add_argument("reports", nargs="+", type=Path, help="a report, such as target/nextest/quick/junit.xml")
    tests, failures = [], []
    for report in parser.parse_args().reports:
        try:
            tests += read_tests(report)
            failures += read_failures(report)
        except (OSError, ValueError, ElementTree.ParseError) as error:
            print(f"error: cannot read {report}: {error}", file=sys.stderr)
            return 1
    slowest = sorted(tests, reverse=True)[:COUNT]
    print(f"The {len(slowest)} slowest of {len(tests)} tests:")
    for seconds, label in slowest:
        print(f"{seconds:7.1f}s  {label}")
    print_modules(tests)
    for failure in failures[:COUNT]:
        print(f"\n{failure}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
