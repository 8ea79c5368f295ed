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
    # The tests need Debian's packages and network namespaces.
    container: &container
      image: rust:1.100-bookworm
      options: --privileged --init --shm-size 8g --volume /var/lib/docker
    steps:
      - uses: actions/checkout@v7
      - uses: mamba-org/setup-micromamba@v3
      - &nextest
        uses: taiki-e/install-action@v2
        with:
          tool: cargo-nextest
      - &prepare
        name: Prepare the container
        run: |
          git config --global --add safe.directory "$PWD"
          rustup component add clippy rustfmt
          apt-get update
          apt-get install --yes iproute2 iptables nftables python3-venv
      - name: Run the gate
        run: bash .ci/run

  system:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container: *container
    env:
      CARGO_INCREMENTAL: 0
      GIT_COMMIT: ${{ github.sha }}
    steps:
      - uses: actions/checkout@v7
      - uses: mamba-org/setup-micromamba@v3
      - *nextest
      - *prepare
      # The Docker engine must share the files and the loopback of the tests.
      - name: Run the deep suite system
        run: |
          apt-get install --yes docker.io docker-compose
          export DOCKER_HOST=unix:///run/tests-docker.sock
          dockerd --host "$DOCKER_HOST" >/tmp/dockerd.log 2>&1 &
          make test-deep SUITE=system
