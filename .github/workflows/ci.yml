name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 3 * * 0"
  # The release workflow calls this one. The event is then the push of the tag, so the check job runs .ci/run.
  workflow_call:

permissions:
  contents: read

jobs:
  check:
    runs-on: ubuntu-latest
    timeout-minutes: 360
    # The weekly searches are split into several jobs, because together they exceed the time limit of one job.
    # The chart and kubeadm checks do not run here: they have never been tried with cgroups version 2.
    # The largest model check needs 16 GB, which is all of a runner's memory. Its name is not on record, so the three
    # candidates are skipped. Each check prints its memory use: stop skipping those that turn out to fit.
    strategy:
      fail-fast: false
      matrix:
        command: >-
          ${{ fromJSON(github.event_name != 'schedule' && '[".ci/run"]' ||
          '[".ci/run --long --skip chart,kubeadm", ".ci/search --complete --only short",
          ".ci/search --complete --only mutants,models,backup,seeds --skip-model large_slow_reads
          --skip-model large_two_crashes_and_a_command --skip-model large_rivals_a_command_and_a_crash",
          ".ci/search --complete --only fuzz,tests,clusters"]') }}
    # The system tests need Debian 12's packages, and root for loop devices and namespaces.
    container:
      image: rust:bookworm
      # The greedy check creates memory cgroups, which a container's own cgroup namespace does not allow.
      options: --privileged --cgroupns=host
    steps:
      - uses: actions/checkout@v4
        with:
          # The upgrade check of --long builds the previous release from the history. 0 fetches all of it.
          fetch-depth: ${{ contains(matrix.command, '--long') && '0' || '1' }}
      - uses: actions/setup-go@v5
        with:
          go-version-file: compat/go/go.mod
          cache-dependency-path: compat/go/go.sum
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: mamba-org/setup-micromamba@v2
      - name: Install Python, because Debian's is too old
        run: |
          micromamba create -qy -p /opt/python -c conda-forge "python=$(cat .python-version)"
          echo /opt/python/bin >>"$GITHUB_PATH"
      # Caches only downloaded and compiled dependencies. The action deletes the tools and test data under target/
      # before it saves, so every run installs its tools again and starts without old data.
      - uses: Swatinem/rust-cache@v2
        with:
          # The commands build different profiles. A command cannot be the key, because keys must not contain commas.
          key: ${{ github.event_name == 'schedule' && 'weekly' || 'standard' }}-${{ strategy.job-index }}
          # The container's $CARGO_HOME/bin belongs to the image.
          cache-bin: false
          # Pull requests and tags can read the caches of main. Caches of their own would only evict those.
          save-if: ${{ github.ref == 'refs/heads/main' }}
      - run: ${{ matrix.command }}

  # The tests have never run on a Mac. Until they pass there, this job runs only weekly and may fail, so that no merge
  # or release waits for it.
  macos:
    if: github.event_name == 'schedule'
    continue-on-error: true
    runs-on: macos-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
      - uses: Swatinem/rust-cache@v2
        with:
          cache-on-failure: true
      - run: cargo test --workspace --no-fail-fast

  advisories:
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v4
      - uses: EmbarkStudios/cargo-deny-action@v2
        with:
          command: check advisories
