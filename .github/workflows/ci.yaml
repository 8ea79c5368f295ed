name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

jobs:
  gate:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    # The tests need Debian's packages, network namespaces, and a Docker engine that shares their files and their loopback.
    container:
      image: rust:1.95-bookworm
      options: --privileged --init --shm-size 8g --volume /var/lib/docker
    steps:
      - uses: actions/checkout@v5
      - uses: mamba-org/setup-micromamba@v2
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-nextest
      - name: Prepare the container
        run: |
          git config --global --add safe.directory "$PWD"
          rustup component add clippy rustfmt
          apt-get update
          apt-get install --yes docker.io docker-compose iproute2 iptables python3-venv
      - name: Run the gate
        run: |
          export DOCKER_HOST=unix:///run/tests-docker.sock
          dockerd --host "$DOCKER_HOST" >/tmp/dockerd.log 2>&1 &
          bash .ci/run
