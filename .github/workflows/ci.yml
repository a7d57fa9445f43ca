name: CI

on:
  push:
    branches: [main]
  pull_request:
  # The release and nightly workflows call this one.
  workflow_call:
    inputs:
      command:
        type: string
        default: .ci/run

permissions:
  contents: read

jobs:
  check:
    runs-on: ubuntu-latest
    timeout-minutes: 360
    # The system tests need Debian 12's packages, and root for loop devices and namespaces.
    container:
      image: rust:bookworm
      # The greedy check creates memory cgroups, which a container's own cgroup namespace does not allow.
      options: --privileged --cgroupns=host
    steps:
      - uses: actions/checkout@v7
        with:
          # The upgrade and API checks of --long take the previous release from the history. 0 fetches all of it.
          fetch-depth: ${{ contains(inputs.command, '--long') && '0' || '1' }}
      - uses: actions/setup-go@v7
        with:
          go-version-file: compat/go/go.mod
          cache-dependency-path: "**/go.sum"
      - uses: actions/setup-node@v7
        with:
          node-version: 26
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: mamba-org/setup-micromamba@v3
      - name: Install Python, because Debian's is too old
        run: |
          micromamba create -qy -p /opt/python -c conda-forge "python=$(cat .python-version)"
          echo /opt/python/bin >>"$GITHUB_PATH"
      # Caches only downloaded and compiled dependencies. The action deletes the tools and test data under target/
      # before it saves, so every run installs its tools again and starts without old data.
      - uses: Swatinem/rust-cache@v2
        with:
          # The container's $CARGO_HOME/bin belongs to the image.
          cache-bin: false
          # All runs can read the cache of a standard run on main. Caches of their own would only evict that one.
          save-if: ${{ github.ref == 'refs/heads/main' && !inputs.command }}
      - run: ${{ inputs.command || '.ci/run' }}

  advisories:
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v7
      - uses: EmbarkStudios/cargo-deny-action@v2
        with:
          command: check advisories
