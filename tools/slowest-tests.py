#!/usr/bin/env python3
"""Prints the slowest tests of a JUnit report that nextest wrote. `.ci/run` calls it."""

import argparse
import sys
from pathlib import Path
from xml.etree import ElementTree

COUNT = 20


def read_tests(report: Path) -> list[tuple[float, str]]:
    """Returns the duration in seconds and the label of each test in the report."""
    tests = []
    for case in ElementTree.parse(report).iter("testcase"):
        label = f"{case.get('classname')} {case.get('name')}"
        if case.find("failure") is not None or case.find("error") is not None:
            label += " (FAILED)"
        tests.append((float(case.get("time", "0")), label))
    return tests


def main() -> int:
    parser = argparse.ArgumentParser(description=f"Prints the {COUNT} slowest tests of a JUnit report.")
    parser.add_argument("report", type=Path, help="the report, such as target/nextest/ci/junit.xml")
    report = parser.parse_args().report
    try:
        tests = read_tests(report)
    except (OSError, ValueError, ElementTree.ParseError) as error:
        print(f"error: cannot read {report}: {error}", file=sys.stderr)
        return 1
    slowest = sorted(tests, reverse=True)[:COUNT]
    print(f"The {len(slowest)} slowest of {len(tests)} tests:")
    for seconds, label in slowest:
        print(f"{seconds:7.1f}s  {label}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
