name: Release

on:
  push:
    tags: ['v*']

permissions:
  contents: read

jobs:
  version:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v7
      - name: The tag must name the version in Cargo.toml
        run: grep -Fx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml

  gate:
    needs: version
    uses: ./.github/workflows/ci.yaml

  packages:
    needs: version
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    # The packages need a C library at least as new as this one.
    container: rust:1.100-bookworm
    steps:
      - uses: actions/checkout@v7
      - run: cargo install --locked mdbook@0.5.2 mdbook-mermaid@0.17.0
      - run: GIT_COMMIT=$GITHUB_SHA make package
      - run: tar -C target/dist/static -czf "target/dist/metasrv-static-${GITHUB_REF_NAME#v}-linux-$(uname -m).tar.gz" metasrv metactl datanode
      - uses: actions/upload-artifact@v7
        with:
          name: packages-${{ runner.arch }}
          path: target/dist/metasrv*
          if-no-files-found: error

  image:
    needs: version
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
      - run: docker build -f deploy/docker/Dockerfile --build-arg GIT_COMMIT="$GITHUB_SHA" -t "metasrv:${GITHUB_REF_NAME#v}" .
      - run: docker save "metasrv:${GITHUB_REF_NAME#v}" | gzip >"metasrv-image-${GITHUB_REF_NAME#v}-linux-$(uname -m).tar.gz"
        shell: bash
      - uses: actions/upload-artifact@v7
        with:
          name: image-${{ runner.arch }}
          path: metasrv-image-*
          if-no-files-found: error

  publish:
    needs: [gate, packages, image]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          merge-multiple: true
      - run: sha256sum metasrv* >SHA256SUMS
      - run: gh release create "$GITHUB_REF_NAME" --verify-tag --notes 'CHANGELOG.md lists the changes.' metasrv* SHA256SUMS
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
