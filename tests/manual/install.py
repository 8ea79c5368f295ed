#!/usr/bin/env python3
"""Runs the README's installation without a clone, a playground of the installed programs, and an embedder's build.

    python3 tests/manual/install.py

Needs root and apt-get, because the README's block installs packages. The block gets this repository as a local git
URL, so it does not see uncommitted changes. It makes debug builds, which compile several times faster.
"""

import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from pages import ROOT, read_blocks

TARGET = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")).resolve()

# The only changes to the README's commands.
PRELUDE = """
sudo() { "$@"; }
apt-get() {
    command apt-get -qq update || true
    DEBIAN_FRONTEND=noninteractive command apt-get -qq -o DPkg::Lock::Timeout=600 --yes "$@"
}
cargo() { command cargo "$@" --debug; }
"""


def seed_target() -> None:
    """Reuses this tree's compiled dependencies, except the one whose build needs the README's protoc."""
    if (TARGET / "install/debug").exists():
        return
    subprocess.run(["sh", ROOT / "tools/seed-target.sh", TARGET / "install"], check=True)
    for build in TARGET.glob("install/debug/build/etcd-client"):
        shutil.rmtree(build)


def build_embedder(directory: Path, environment: dict[str, str]) -> None:
    """Builds a copy of the heartbeat handler's example, as its README says."""
    copy = directory / "heartbeat-handler"
    shutil.copytree(ROOT / "examples/heartbeat-handler", copy)
    manifest = copy / "Cargo.toml"
    manifest.write_text(re.sub(r'path = "\.\.[^"]*"', f'git = "{ROOT.as_uri()}"', manifest.read_text()))
    subprocess.run(["cargo", "build"], cwd=copy, env=environment | {"CARGO_PROFILE_DEV_DEBUG": "false"}, check=True)
    subprocess.run([TARGET / "install/debug/depth-metasrv", "serve", "--help"], stdout=subprocess.DEVNULL, check=True)


def main() -> int:
    [block] = [block for block in read_blocks("README.md") if "--git" in block.text]
    seed_target()
    # The directory is outside the clone, whose .cargo/config.toml would supply a replacement for protoc.
    with tempfile.TemporaryDirectory(prefix="metasrv-install-") as directory:
        environment = {name: value for name, value in os.environ.items() if not name.startswith(("PROTOC", "METASRV_"))}
        environment |= {
            "URL": ROOT.as_uri(),
            "CARGO_INSTALL_ROOT": directory,
            "CARGO_TARGET_DIR": str(TARGET / "install"),
            "METASRV_PLAYGROUND_DIR": f"{directory}/playground",
            "PATH": f"{directory}/bin:{os.environ['PATH']}",
        }
        subprocess.run(["bash", "-ec", PRELUDE + block.text], cwd=directory, env=environment, check=True)
        installed = {program.name for program in Path(directory, "bin").iterdir()}
        assert installed == set(block.options["binaries"].split(",")), installed
        subprocess.run(["sh", ROOT / "tools/check-shipped.sh", *Path(directory, "bin").iterdir()], check=True)
        playground = ["metasrv", "playground", "--embedded", "--for", "10s"]
        output = subprocess.check_output(
            playground, cwd=directory, env=environment, stdin=subprocess.DEVNULL, text=True
        )
        assert output.endswith(" 0 lost\n"), output
        build_embedder(Path(directory), environment)
    print("2 passed, 0 failed")
    return 0


if __name__ == "__main__":
    sys.exit(main())
