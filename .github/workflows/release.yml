# Makes a draft release for a tag vVERSION. See docs/contributing/releasing.md.
name: Release

on:
  push:
    tags: ["v*"]

permissions: {}

jobs:
  advisories:
    uses: ./.github/workflows/advisories.yml # zizmor: ignore[self-repository]
    permissions:
      contents: read

  tests:
    uses: ./.github/workflows/tests.yml # zizmor: ignore[self-repository]
    permissions:
      contents: read

  nightly:
    uses: ./.github/workflows/nightly.yml # zizmor: ignore[self-repository]
    permissions:
      contents: read

  packages:
    strategy:
      matrix:
        include:
          - { arch: amd64, runner: ubuntu-24.04 }
          - { arch: arm64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    container:
      image: rust:1.100.1-bookworm
      options: --privileged # the benchmark that records the profile creates namespaces
    permissions:
      contents: read
    env:
      ARCH: ${{ matrix.arch }}
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - name: Check that the tag is the version
        run: grep -xF "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - name: Install the tools, and the current glibc
        run: |
          apt-get update
          apt-get install -y --no-install-recommends libc6-dev ca-certificates python3 rpm iproute2 openssl
          rustup component add llvm-tools
          git config --global --add safe.directory "$PWD"
      - run: scripts/release --arch "$ARCH" packages
      - run: scripts/release source
        if: matrix.arch == 'amd64'
      - name: Install the package
        run: dpkg -i target/dist/*/*.deb && knarr version
      - uses: actions/upload-artifact@043fb46d1a93c77aae656e7c1c64a875d1fc6a0a # v7.0.1
        with:
          name: packages-${{ matrix.arch }}
          path: target/dist
          if-no-files-found: error

  draft:
    needs: [advisories, tests, nightly, packages]
    runs-on: ubuntu-24.04
    environment: release
    permissions:
      contents: write # the draft
      id-token: write # the attestation's certificate
      attestations: write # the attestation
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          pattern: packages-*
          path: target/dist
          merge-multiple: true
      - run: sudo apt-get update && sudo apt-get install -y minisign
      - name: Write SHA256SUMS, and sign it if there is a key
        env:
          KEY: ${{ secrets.MINISIGN_SECRET_KEY }}
          PASSWORD: ${{ secrets.MINISIGN_PASSWORD }}
        run: |
          key=$(mktemp) && trap 'rm "$key"' EXIT
          printenv KEY >"$key"
          printenv PASSWORD | scripts/release ${KEY:+--key "$key"} index
      - uses: actions/attest-build-provenance@0f67c3f4856b2e3261c31976d6725780e5e4c373 # v4.1.1
        if: ${{ !github.event.repository.private }}
        with:
          subject-checksums: target/dist/${{ github.ref_name }}/SHA256SUMS
      - name: Create the draft
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag \
            --notes "CHANGELOG.md lists the changes." "target/dist/$GITHUB_REF_NAME"/*
