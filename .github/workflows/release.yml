name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  # A tag can point to a commit that CI has never tested.
  test:
    uses: ./.github/workflows/ci.yml

  # This job has no Rust cache, so that published binaries are compiled entirely from source.
  build:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-go@v7
        with:
          go-version-file: compat/go/go.mod
          cache-dependency-path: compat/go/go.sum
      - run: sudo apt-get update && sudo apt-get install --yes qemu-user
      - run: packaging/build-release
      - name: The tag names the version of the program
        run: test -d "target/dist/${GITHUB_REF_NAME#v}"
      - name: Build the images
        env:
          ENGINE: docker
        run: |
          cd "target/dist/${GITHUB_REF_NAME#v}"
          for processor in x86_64 aarch64; do
            image=$(PROCESSOR=$processor "$GITHUB_WORKSPACE/packaging/build-image")
            docker save "$image" | gzip >"raft-${GITHUB_REF_NAME#v}-$processor-image.tar.gz"
          done
          sha256sum -- *-image.tar.gz >>SHA256SUMS
      - name: List the dependencies in an SBOM
        run: |
          cargo install --locked cargo-cyclonedx@0.5.10
          cargo cyclonedx --format json --target all --manifest-path crates/kv/raft/Cargo.toml
          cd "target/dist/${GITHUB_REF_NAME#v}"
          cp "$GITHUB_WORKSPACE/crates/kv/raft/raft.cdx.json" "raft-${GITHUB_REF_NAME#v}.cdx.json"
          sha256sum -- *.cdx.json >>SHA256SUMS
      - uses: actions/upload-artifact@v7
        with:
          name: release
          path: target/dist/*/*
          if-no-files-found: error

  draft:
    needs: [test, build]
    runs-on: ubuntu-latest
    permissions:
      contents: write
      id-token: write
      attestations: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          name: release
      - uses: actions/attest-build-provenance@v4
        with:
          subject-path: "*/*"
      - run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes "See CHANGELOG.md." ./*/*
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
