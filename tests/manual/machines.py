#!/usr/bin/env python3
"""Follows the manual's pages on machines: install, replace a machine, add one, renew, back up, restore, upgrade.

    METASRV_BIN_DIR=target/debug python3 tests/manual/machines.py [--verbose]

Needs root, Docker, and `make etcd s3`. Each `sh` and `console` block runs as it stands, and must
have a comment `<!-- test: OPTIONS -->`:

    on=HOST,…      where the block runs, on all hosts at once
    serial         on one host after the other
    retry          each command is repeated until it succeeds and its output matches
    complete       the output has no more lines than the page shows
    exit=CODE,…    the allowed exit codes; 0 by default
    name=NAME      lets the test run this block again
    before=EVENT,… what happens first, and is no command of the page: see `Manual.events`
    after=EVENT,…  the same, after the block
    skip=REASON    the block does not run

After each page, and at `before=check-keys`, the test writes more keys and reads back every key that it has written.
Three applications share the cluster. After each stage, they must serve and `status` must be healthy.
The test also follows `status` through a lost bucket, a power cut with a late bucket, and a lost etcd with a
reboot.
"""

import argparse
import signal
import sys
import tempfile
import time
import traceback
from collections.abc import Callable
from functools import partial
from pathlib import Path

from machines_apps import Applications
from machines_hosts import Failure, Network, retry
from machines_manual import APP_HOSTS, CLUSTER, Manual
from pages import read_blocks

MAX_INSTALL_COMMANDS = 10

# The clone after `make package`. The page's command finds the etcd that it would download.
PREPARE_WORKSTATION = """
mkdir -p metasrv/target/dist metasrv/tools etcd/usr/bin
ln -s /mnt/*.deb metasrv/target/dist/
ln -s /mnt/install-etcd.sh metasrv/tools/
ln -s /mnt/etcd etcd/usr/bin/
"""
SEND = "scp -r metasrv/target/dist/metasrv_*.deb etcd/usr/bin/etcd cluster/hosts/{} root@{}:"
# dpkg puts a newer sample beside an edited file.
SETTINGS = "find /etc/metasrv /etc/systemd/system -type f ! -name '*.dpkg-dist' -exec sha256sum {} + | sort"

Stage = tuple[str, Callable[[], object]]


def count_commands() -> None:
    """Counts the installation page's commands from the built package to the key that is read."""
    blocks = read_blocks("docs/deploy/machines.md")
    lines = [
        line for block in blocks for step in block.steps() for line in step.command.replace("\\\n", "").splitlines()
    ]
    typed = lines[lines.index("make package") + 1 : lines.index("datanode get --keyspace users ada") + 1]
    # A loop repeats one command for each host.
    commands = [line.partition("; do ")[2].removesuffix("; done") or line for line in typed]
    if len(commands) > MAX_INSTALL_COMMANDS or any(mark in line for line in commands for mark in ";|&"):
        raise Failure(f"the page has more than {MAX_INSTALL_COMMANDS} commands: {commands}")
    if any("openssl" in line for line in lines):
        raise Failure("the page uses openssl")
    print(f"figure install_commands {len(commands)} commands")


def follow(manual: Manual, page: str) -> None:
    manual.run_page(page)
    manual.check_keys()


def require_no_finding(manual: Manual) -> None:
    clean = "report=$(metactl doctor); echo \"$report\"; [[ $report == *'0 faults, 0 warnings'* ]]"
    retry(lambda: manual["workstation"].check(clean))


def refuse_bad_installs(manual: Manual) -> None:
    """Makes the mistakes that an operator can make on a new machine. None may change it."""
    manual.boot("db5")
    manual["workstation"].check("metactl host replace db3 --with db5")
    manual["workstation"].check(SEND.format("{db1,db5}", "db5"))
    db5 = manual["db5"]
    db5.check("dpkg -i metasrv_*.deb")
    db5.check("printf '#!/bin/sh\\necho etcd Version: 3.5.9\\n' >old-etcd; chmod +x old-etcd")
    before = db5.check(SETTINGS)
    for damage, arguments, message in [
        ("true", "db1 --etcd etcd", "this bundle is for db1, which is not an address of this machine"),
        ("true", "copy", "the package has no etcd"),
        ("true", "copy --etcd old-etcd", "etcd 3.5.9 has known bugs"),
        ("cp db1/tls/replica.key copy/tls/", "copy --etcd etcd", "replica.pem cannot be used"),
        ("sed -i s/my-secret-key/typo/ copy/datanode.env", "copy --etcd etcd", "datanode.env does not work"),
        ("echo 'region-lease = 5' >>copy/metasrv.toml", "copy --etcd etcd", "metasrv.toml does not work"),
        ("true", "copy --etcd etcd", "the etcd member db3, which is still running"),
    ]:
        db5.check(f"rm -rf copy; cp -r db5 copy; {damage}")
        code, output = db5.execute(f"metactl install {arguments}")
        if code == 0 or message not in output or db5.check(SETTINGS) != before:
            raise Failure(f"expected `{message}` and no change, but the exit code is {code}:\n{output}")


def replace_under_another_name(manual: Manual) -> None:
    manual.lose("db3")
    manual["db5"].check("metactl install db5 --etcd etcd")
    manual.run_block(manual.named["install-all"])
    manual["db1"].check("grep -x 'balance-delay = \"30s\"' /etc/metasrv/metasrv.toml")
    manual["db1"].check("grep -x DATANODE_ZONE=rack-1 /etc/metasrv/datanode.env")
    manual.check_keys()
    manual.run_block(manual.named["first-backup"])
    retry(lambda: manual["workstation"].check("metactl rebalance --wait"))
    require_no_finding(manual)


def page_stages(manual: Manual) -> list[Stage]:
    """Each page needs the cluster that the earlier ones leave."""

    def prepare() -> None:
        manual.boot_all([*CLUSTER, *APP_HOSTS, "db4", "workstation", "spare", "trial"])
        manual["workstation"].check(PREPARE_WORKSTATION)
        manual["trial"].check("ln -s /mnt/*.deb .")
        manual["spare"].check("ln -s /mnt/*.tar.gz .")

    def pages(*names: str) -> list[Stage]:
        return [(f"docs/{name}.md", partial(follow, manual, name)) for name in names]

    def then_check(stage: Callable[[], object]) -> None:
        stage()
        applications.check()

    applications = Applications(manual)
    installation = [("the number of commands", count_commands), ("the machines", prepare), *pages("deploy/machines")]
    operation: list[Stage] = [
        ("the applications", applications.attach),
        ("the writer starts", manual.start_writer),
        *pages("operate/maintenance", "deploy/security", "operate/monitoring"),
        ("no write is lost", manual.stop_writer),
        ("doctor has no finding", partial(require_no_finding, manual)),
        *pages("operate/backup", "operate/upgrade"),
        ("a bad installation changes nothing", partial(refuse_bad_installs, manual)),
        ("a machine with another name", partial(replace_under_another_name, manual)),
        ("a power cut with a late bucket", applications.cut_power),
        ("a lost etcd, and a reboot", applications.lose_etcd_and_reboot),
    ]
    return [*installation, *[(name, partial(then_check, stage)) for name, stage in operation]]


def main() -> int:
    parser = argparse.ArgumentParser(description="Follows the manual's pages on machines.")
    parser.add_argument("--verbose", action="store_true", help="print each command with its output")
    arguments = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    passed = 0
    with tempfile.TemporaryDirectory(prefix="metasrv-machines-") as files:
        network = Network(Path(files))
        stages = page_stages(Manual(network, arguments.verbose))
        try:
            # The first failure ends the run, because later stages need earlier ones.
            for name, stage in stages:
                started = time.monotonic()
                stage()
                passed += 1
                print(f"ok    {name} ({time.monotonic() - started:.0f} s)", flush=True)
        except Exception:
            network.print_logs()
            print(f"FAIL  {traceback.format_exc()}")
        finally:
            network.remove()
    print(f"{passed} passed, {len(stages) - passed} failed")
    return 0 if passed == len(stages) else 1


if __name__ == "__main__":
    sys.exit(main())
