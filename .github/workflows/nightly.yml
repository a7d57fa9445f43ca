name: Nightly

on:
  schedule:
    - cron: "17 3 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  long:
    # The searches are split into several jobs, because together they exceed the time limit of one job.
    strategy:
      fail-fast: false
      matrix:
        command:
          # The chart and kubeadm checks need cgroups version 1.
          - .ci/run --long --skip chart,kubeadm
          - .ci/search --complete --only short
          # The largest model check needs 16 GB, which is all of a runner's memory. It is one of these three. Each
          # check prints its memory use: stop skipping those that turn out to fit.
          - >-
            .ci/search --complete --only mutants,models,backup,seeds --skip-model large_slow_reads
            --skip-model large_two_crashes_and_a_command --skip-model large_rivals_a_command_and_a_crash
          - .ci/search --complete --only fuzz,tests,clusters
    uses: ./.github/workflows/ci.yml
    with:
      command: ${{ matrix.command }}

  # The tests are not known to pass on a Mac, so this job may fail, and no merge or release waits for it.
  macos:
    continue-on-error: true
    runs-on: macos-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
      - uses: Swatinem/rust-cache@v2
        with:
          cache-on-failure: true
      - run: cargo test --workspace --no-fail-fast
