# The lints, the gate and every test group: for pull requests, main and releases.
name: Tests

on:
  pull_request:
  push:
    branches: [main]
  workflow_dispatch:
  workflow_call:

permissions: {}

# A push to a pull request cancels its previous run.
concurrency:
  group: tests-${{ github.event.pull_request.number || github.run_id }}
  cancel-in-progress: true

jobs:
  gate:
    name: lints and gate
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - run: .ci/hosted bash -c 'scripts/lint-dependencies && .ci/run --gate'

  list-groups:
    outputs:
      groups: ${{ steps.list.outputs.groups }}
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - id: list
        shell: python
        run: |
          import json, os, tomllib

          with open(".config/test-groups.toml", "rb") as table:
              groups = list(tomllib.load(table)["groups"])
          with open(os.environ["GITHUB_OUTPUT"], "a") as output:
              print(f"groups={json.dumps(groups)}", file=output)

  group:
    needs: list-groups
    strategy:
      fail-fast: false
      matrix:
        group: ${{ fromJSON(needs.list-groups.outputs.groups) }}
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - run: .ci/hosted scripts/test "$GROUP"
        env:
          GROUP: ${{ matrix.group }}

  # The one check for branch protection to require. It always runs, as a skipped check counts as passed.
  passed:
    if: always()
    needs: [gate, group]
    runs-on: ubuntu-24.04
    steps:
      - run: test "$RESULTS" = "success success"
        env:
          RESULTS: ${{ join(needs.*.result, ' ') }}
