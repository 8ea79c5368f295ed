"""Runs the SQL recipes of docs/build/fencing.md against real servers.

    make test-sql-recipes
    python tests/recipes/sql.py postgresql [SOCKET_DIRECTORY]    # needs requirements.txt
    python tests/recipes/sql.py mariadb SOCKET                   # needs pymysql

Without a socket, the script starts a disposable PostgreSQL server in a temporary directory.
Otherwise, start a scratch server first. The script connects over its Unix socket as `postgres` or `root`, and creates
the database `fencing_recipe`, which must not exist. It drops that database at the end.
"""

import argparse
import contextlib
import importlib
import itertools
import os
import random
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

PAGE = Path(__file__).parents[2] / "docs/build/fencing.md"
DATABASE = "fencing_recipe"
WRITERS = 16
OPEN_LIMIT_SECONDS = 10
# PostgreSQL refuses to run as root, so root runs it as `nobody`.
NOBODY = 65534


class Server:
    """A database server, and the statements that the manual gives for it."""

    def __init__(self, kind: str, socket: str) -> None:
        self.is_postgres, self.socket = kind == "postgresql", socket
        self.driver = importlib.import_module("psycopg" if self.is_postgres else "pymysql")
        block = PAGE.read_text().split("## PostgreSQL" if self.is_postgres else "## MariaDB")[1].split("```")[1]
        sections = re.split(r"^-- (\w+)$", block, flags=re.MULTILINE)[1:]
        self.recipe = dict(zip(sections[::2], sections[1::2], strict=True))

    @contextlib.contextmanager
    def connect(self, database: str | None = DATABASE) -> Iterator[Any]:
        if self.is_postgres:
            connection = self.driver.connect(host=self.socket, user="postgres", dbname=database, autocommit=True)
        else:
            connection = self.driver.connect(unix_socket=self.socket, user="root", database=database, autocommit=True)
        with contextlib.closing(connection):
            self.run(connection, self.recipe.get("session", ""))
            yield connection

    def run(self, connection: Any, script: str, **numbers: int) -> list[tuple[int, ...]]:
        """Executes each statement, and returns the rows of the last query."""
        rows: list[tuple[int, ...]] = []
        cursor = connection.cursor()
        for statement in filter(str.strip, script.split(";")):
            cursor.execute(re.sub(r":(\w+)", lambda name: str(numbers[name[1]]), statement))
            rows = list(cursor.fetchall()) if cursor.description else rows
        return rows

    def open(self, region: int, epoch: int, me: int) -> bool:
        """Returns whether the open was accepted. Raises TimeoutError if it takes too long."""
        deadline = time.monotonic() + OPEN_LIMIT_SECONDS
        with self.connect() as connection:
            setting = "statement_timeout = ':limit s'" if self.is_postgres else "max_statement_time = :limit"
            self.run(connection, f"SET SESSION {setting}", limit=OPEN_LIMIT_SECONDS)
            while time.monotonic() < deadline:
                try:
                    return self.run(connection, self.recipe["open"], region=region, epoch=epoch, me=me) == [(epoch, me)]
                except self.driver.OperationalError:
                    self.run(connection, "ROLLBACK;" + self.recipe.get("evict", ""), region=region, epoch=epoch)
        raise TimeoutError(f"region {region} did not open under epoch {epoch}")

    def begin(self, connection: Any, region: int, key: int) -> bool:
        """Begins a write of process 1 under epoch 1. Returns False if it is refused."""
        if self.run(connection, self.recipe["write"], region=region) != [(1, 1)]:
            self.run(connection, "ROLLBACK")
            return False
        self.run(connection, "INSERT INTO pairs VALUES (:region, :key)", region=region, key=key)
        return True

    def keys(self, region: int) -> set[int]:
        with self.connect() as connection:
            return {row[0] for row in self.run(connection, "SELECT k FROM pairs WHERE region = :id", id=region)}


def stale_epochs(server: Server, region: int) -> None:
    opens = [(1, 1, True), (1, 1, True), (1, 2, False), (3, 2, True), (2, 1, False), (3, 2, True)]
    for epoch, process, is_accepted in opens:
        assert server.open(region, epoch, process) == is_accepted, (epoch, process)
    with server.connect() as connection:
        assert not server.begin(connection, region, 1), "a write of epoch 1 was accepted"


def overlapping_writers(server: Server, region: int) -> None:
    """The open must get through without evicting a writer, and find exactly the acknowledged writes."""
    server.open(region, 1, 1)
    numbers, is_busy, is_over = itertools.count(), threading.Event(), threading.Event()

    def write() -> set[int]:
        acknowledged = set()
        with server.connect() as connection:
            while not is_over.is_set() and server.begin(connection, region, key := next(numbers)):
                time.sleep(random.uniform(0.002, 0.03))  # Equal times would let all writers commit together.
                server.run(connection, "COMMIT")
                acknowledged.add(key)
                if key > 4 * WRITERS:
                    is_busy.set()
        return acknowledged

    with ThreadPoolExecutor(WRITERS) as pool:
        writers = [pool.submit(write) for _ in range(WRITERS)]
        try:
            assert is_busy.wait(60) and server.open(region, 2, 2)
            found = server.keys(region)
        finally:
            is_over.set()
        assert found == set().union(*(writer.result() for writer in writers)) == server.keys(region)


def stalled_client(server: Server, region: int, *, receives_rows: bool) -> None:
    """A client stalls inside a write. The open must get through, and the write must not commit."""
    server.open(region, 1, 1)
    with server.connect() as connection:
        assert server.begin(connection, region, 1)
        # The client asks for far more rows than the socket buffers hold, and reads none.
        if receives_rows and server.is_postgres:
            connection.pgconn.send_query(b"SELECT repeat('x', 1000) FROM generate_series(1, 100000)")
        elif receives_rows:
            connection.query("SELECT repeat('x', 1000) FROM seq_1_to_100000", unbuffered=True)
            connection._result.unbuffered_active = False
        assert server.open(region, 2, 2)
        with contextlib.suppress(server.driver.Error):
            server.run(connection, "COMMIT")
    assert server.keys(region) == set()


@contextlib.contextmanager
def disposable_postgres() -> Iterator[str]:
    """Runs a PostgreSQL server that listens only on a Unix socket, and yields the socket's directory."""
    initdb = shutil.which("initdb") or max(Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=None)
    if initdb is None:
        sys.exit("error: PostgreSQL is not installed. Run: make postgres")
    programs, user = Path(initdb).resolve().parent, NOBODY if os.geteuid() == 0 else None
    with tempfile.TemporaryDirectory(prefix="postgres-") as directory:

        def run(program: str, *arguments: str) -> None:
            command = [str(programs / program), "-D", "data", *arguments]
            subprocess.run(command, cwd=directory, user=user, group=user, stdout=subprocess.DEVNULL, check=True)

        if user is not None:
            os.chown(directory, user, user)
        run("initdb", "-U", "postgres", "-A", "trust", "--locale=C", "--no-sync")
        try:
            run("pg_ctl", "start", "-l", "server.log", "-o", f"-c listen_addresses= -k '{directory}'")
            yield directory
        except BaseException:
            print(Path(directory, "server.log").read_text(), file=sys.stderr)
            raise
        finally:
            run("pg_ctl", "stop", "-m", "immediate")


def check_recipe(server: Server) -> None:
    with server.connect(None) as admin:
        server.run(admin, f"CREATE DATABASE {DATABASE}")
        try:
            with server.connect() as connection:
                server.run(connection, server.recipe["schema"] + "CREATE TABLE pairs (region bigint, k bigint)")
            stale_epochs(server, 1)
            for region in (2, 3, 4):
                overlapping_writers(server, region)
            stalled_client(server, 5, receives_rows=False)
            stalled_client(server, 6, receives_rows=True)
        except TimeoutError as error:
            sys.exit(f"error: {error}")
        finally:
            server.run(admin, f"DROP DATABASE {DATABASE}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("kind", choices=["postgresql", "mariadb"])
    parser.add_argument("socket", nargs="?")
    arguments = parser.parse_args()
    if arguments.kind == "mariadb" and not arguments.socket:
        parser.error("mariadb needs the socket of a scratch server")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    with contextlib.nullcontext(arguments.socket) if arguments.socket else disposable_postgres() as socket:
        check_recipe(Server(arguments.kind, socket))
    print(f"the recipe for {arguments.kind} holds")


if __name__ == "__main__":
    main()
