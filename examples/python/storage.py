"""A fenced log of pairs for each region: the "numbered files" recipe of docs/build/fencing.md.

Entry N of a region is the file regions/REGION/N, and the writer of the last entry owns the region. To append, a
process reads to the end, checks the owner, and links a finished file to the next number. The link fails if another
process took that number first. Processes share no lock, so a paused one delays nobody.
The log is never compacted.
"""

import contextlib
import json
import os
import re
import secrets
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

MAX_ATTEMPTS = 10_000


class Owner(NamedTuple):
    epoch: int
    process: int


class FencedError(Exception):
    """Another process owns the region. Nothing was written."""

    def __init__(self, epoch: int) -> None:
        super().__init__(f"another process has opened the region under epoch {epoch}")
        self.epoch = epoch


def sync(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def mode_in(folder: Path) -> int:
    """Returns the mode for a new directory: its owner's alone, unless `folder` is setgid and writable by its group."""
    shared = stat.S_ISGID | stat.S_IWGRP
    return 0o2770 if folder.stat().st_mode & shared == shared else 0o700


def make_directory(path: Path) -> None:
    if not path.parent.exists():
        make_directory(path.parent)
    mode = mode_in(path.parent)
    with contextlib.suppress(FileExistsError):
        path.mkdir(mode)
        path.chmod(mode)  # The umask may have removed the group's access.


@contextlib.contextmanager
def draft_in(folder: Path) -> Iterator[Path]:
    """Yields an empty file with a temporary name, which is written before it is linked to its real name."""
    draft, mode = folder / f"draft-{secrets.token_hex(8)}", mode_in(folder) & 0o666
    draft.touch(mode, exist_ok=False)
    try:
        draft.chmod(mode)
        yield draft
    finally:
        draft.unlink(missing_ok=True)


def storage_id(directory: Path) -> str:
    """Returns the random id that is kept in the directory.

    A path is no id: two machines can have different disks at one path.
    """
    if directory.is_file():
        raise OSError(f"{directory} is a file, perhaps from an earlier version of this example. Use a directory")
    make_directory(directory / "regions")
    file = directory / "storage"
    with draft_in(directory) as draft, contextlib.suppress(FileExistsError):
        draft.write_text(f"{secrets.token_hex(16)} {draft.stat().st_ino}\n")
        sync(draft)
        os.link(draft, file)
    sync(directory)
    sync(directory / "..")
    found = re.fullmatch(r"([0-9a-f]{32})(?: (\d+))?\s*", file.read_text(errors="replace"))
    if not found:
        raise OSError(f"{file} is damaged. Write the id into it again, which `metactl node list -o json` shows")
    # A copy of the directory lacks later writes. Its file has another inode, and so it gets another id.
    inode = str(file.stat().st_ino)
    return found[1] if found[2] in (None, inode) else f"{found[1]}-copy-{inode}"


class Log:
    """One region's log, as far as this process has read it."""

    def __init__(self, directory: Path, region_id: int) -> None:
        self.folder = directory / "regions" / str(region_id)
        self.entries = 0
        self.owner = Owner(0, 0)
        self.pairs: dict[bytes, bytes] = {}

    def catch_up(self) -> None:
        """Reads to the end of the log."""
        while (path := self.next_path()).exists():
            try:
                epoch, process, pairs = json.loads(path.read_bytes())
                self.pairs.update((bytes.fromhex(key), bytes.fromhex(value)) for key, value in pairs)
            except (ValueError, TypeError) as error:
                raise OSError(f"{path} is damaged. Restore it from a backup") from error
            self.entries, self.owner = self.entries + 1, Owner(epoch, process)

    def lead(self, owner: Owner) -> None:
        """Makes this process the owner.

        On return, older writers are refused, and all their acknowledged pairs were read.
        """
        make_directory(self.folder)
        sync(self.folder.parent)
        last = max((int(file.name) for file in self.folder.iterdir() if file.name.isdigit()), default=0)
        self.catch_up()
        if self.entries < last:
            raise OSError(f"{self.next_path()} is missing. Restore it from a backup")
        self.append(owner, [], opens=True)

    def put(self, owner: Owner, key: bytes, value: bytes) -> None:
        """Stores a pair durably, if this process still owns the region under this epoch."""
        self.append(owner, [(key.hex(), value.hex())], opens=False)

    def get(self, owner: Owner, key: bytes) -> bytes | None:
        """Returns the newest value, if this process still owns the region under this epoch."""
        self.catch_up()
        if self.owner != owner:
            raise FencedError(self.owner.epoch)
        return self.pairs.get(key)

    def append(self, writer: Owner, pairs: list[tuple[str, str]], *, opens: bool) -> None:
        # The draft is synced once, before the race. A retry is then faster than a write,
        # so a busy writer cannot starve an open.
        with draft_in(self.folder) as draft:
            draft.write_text(json.dumps([*writer, pairs]))
            sync(draft)
            for _ in range(MAX_ATTEMPTS):
                self.catch_up()
                if self.owner != writer and not (opens and self.owner.epoch < writer.epoch):
                    raise FencedError(self.owner.epoch)
                with contextlib.suppress(FileExistsError):
                    os.link(draft, self.next_path())
                    sync(self.folder)
                    return
        raise OSError("could not append, because other processes keep appending first")

    def next_path(self) -> Path:
        return self.folder / str(self.entries + 1)
