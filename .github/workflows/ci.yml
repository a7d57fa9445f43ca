name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 3 * * 0"

permissions:
  contents: read

jobs:
  check:
    runs-on: ubuntu-latest
    timeout-minutes: 360
    # The weekly searches are split into several jobs, because together they exceed the time limit of one job.
    # The chart and kubeadm checks do not run here: they need cgroups version 1, which GitHub's runners lack.
    strategy:
      fail-fast: false
      matrix:
        command: >-
          ${{ fromJSON(github.event_name != 'schedule' && '[".ci/run"]' ||
          '[".ci/run --long --skip chart,kubeadm", ".ci/search --complete --only short",
          ".ci/search --complete --only mutants,models,backup,seeds",
          ".ci/search --complete --only fuzz,tests,clusters"]') }}
    # The system tests need Debian 12's packages, and root for loop devices and namespaces.
    container:
      image: rust:bookworm
      # The greedy check creates memory cgroups, which a container's own cgroup namespace does not allow.
      options: --privileged --cgroupns=host
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-go@v5
        with:
          go-version-file: compat/go/go.mod
          cache-dependency-path: compat/go/go.sum
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: mamba-org/setup-micromamba@v2
      - run: ${{ matrix.command }}

  macos:
    runs-on: macos-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
      - run: cargo test --workspace --no-fail-fast

  advisories:
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v4
      - uses: EmbarkStudios/cargo-deny-action@v2
        with:
          command: check advisories
