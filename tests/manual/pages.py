"""Reads the code blocks of a manual page, and compares a command's output with the output that the page shows.

A `console` block holds commands after `$ `, each followed by its output. An `sh` block holds commands only.
A comment such as `<!-- test: host=db1 retry -->` on the line before a block gives options to the test.
"""

import re
import shlex
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]

# Stands for omitted text within a line, or for omitted lines.
ELLIPSIS = "…"

BLOCK = re.compile(
    r"^(?:<!-- test: (?P<options>[^\n]*?) -->\n\n?)?```(?P<language>\w*)\n(?P<text>.*?)^```$", re.MULTILINE | re.DOTALL
)
HEREDOC = re.compile(r"<<-?\s*['\"]?(\w+)")
NUMBER = re.compile(r"\d+(?:[.,:]\d+)*(?: ?(?:µs|ms|s|m|h)\b)?")


@dataclass(frozen=True)
class Step:
    """A command, and the output that the page shows for it."""

    command: str
    output: list[str]


@dataclass(frozen=True)
class Block:
    """A fenced code block. `location` is `PAGE:LINE`."""

    location: str
    language: str
    options: dict[str, str]
    text: str

    def steps(self) -> list[Step]:
        """Returns the commands of the block. An `sh` block is one step, and a block in another language has none."""
        if self.language == "sh":
            return [Step(self.text, [])]
        if self.language != "console":
            return []
        steps: list[Step] = []
        lines = iter(self.text.splitlines())
        for line in lines:
            if not line.startswith("$ "):
                assert steps, f"{self.location}: a console block must begin with a command"
                steps[-1].output.append(line)
                continue
            command = [line.removeprefix("$ ")]
            while command[-1].endswith("\\"):
                command.append(next(lines))
            if heredoc := HEREDOC.search("\n".join(command)):
                while command[-1] != heredoc[1]:
                    command.append(next(lines))
            steps.append(Step("\n".join(command), []))
        return steps


def read_blocks(page: str) -> list[Block]:
    """Returns the code blocks of a page, whose path is relative to the repository."""
    text = (ROOT / page).read_text()
    blocks = []
    for found in BLOCK.finditer(text):
        line = text.count("\n", 0, found.start("text"))
        options = dict(word.partition("=")[::2] for word in shlex.split(found["options"] or ""))
        blocks.append(Block(f"{page}:{line}", found["language"], options, found["text"]))
    return blocks


def shape(line: str) -> str:
    """Returns a line without the parts that differ between runs: numbers, durations and column widths."""
    return " ".join(NUMBER.sub("0", line).split())


def first_missing_line(shown: list[str], output: str) -> str | None:
    """Returns the first line of `shown` that `output` lacks, or None if `output` has all of them in the same order."""
    actual = iter(map(shape, output.splitlines()))
    for line in shown:
        if line.strip() in ("", ELLIPSIS):
            continue
        pattern = re.compile(".*".join(re.escape(part.strip()) for part in shape(line).split(ELLIPSIS)))
        if not any(pattern.fullmatch(candidate) for candidate in actual):
            return line
    return None
