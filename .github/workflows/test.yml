# Not run: this workflow has never run on GitHub. Only actionlint checks it.
#
# Runs each step of .ci/test as a job of its own.
name: Test

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:
    inputs:
      full:
        description: Run the steps of `.ci/test full`
        type: boolean
        default: false

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event.pull_request.number || github.run_id }}
  cancel-in-progress: true

defaults:
  run:
    shell: bash

env:
  MODE: ${{ inputs.full && 'full' || '' }}

jobs:
  list:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      steps: ${{ steps.list.outputs.steps }}
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - id: list
        run: |
          steps=$(bash .ci/test ${MODE:+"$MODE"} --list | jq --raw-input --null-input --compact-output '[inputs]')
          echo "steps=$steps" >>"$GITHUB_OUTPUT"

  step:
    name: ${{ matrix.step }}
    needs: list
    strategy:
      fail-fast: false
      matrix:
        step: ${{ fromJSON(needs.list.outputs.steps) }}
    runs-on: ubuntu-24.04
    container:
      # .ci/setup installs Debian's packages. The runner's Ubuntu has a MySQL that conflicts with MariaDB.
      image: rust:1.100-bookworm
      # Tests make namespaces and mounts, and trace processes. PostgreSQL and Chromium use shared memory.
      options: --init --privileged --shm-size=2g
    timeout-minutes: 135
    steps:
      - uses: actions/checkout@v6
        with:
          # In a full run, `releases` builds earlier commits and `install` clones the checkout.
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/prepare

      # `sim` and `lint` compile with flags of their own. The others use what `build` has saved.
      - name: Cache Rust's dependencies
        if: ${{ !contains(fromJSON('["format", "govet", "trees", "links", "spec", "install"]'), matrix.step) }}
        uses: Swatinem/rust-cache@6323deb102c322ba6fcbdcafc7e3dddab59af2b6 # v2.9.2
        with:
          shared-key: ${{ contains(fromJSON('["sim", "lint"]'), matrix.step) && matrix.step || 'build' }}-${{ hashFiles('.ci/env', '.ci/sim') }}
          save-if: ${{ github.ref == 'refs/heads/main' && contains(fromJSON('["sim", "lint", "build"]'), matrix.step) }}

      - name: Restore the downloads of Maven, npm and pip
        id: downloads
        uses: actions/cache/restore@v5
        with:
          path: |
            ~/.m2/repository
            ~/.npm
            ~/.cache/pip
          key: downloads-${{ matrix.step }}-${{ hashFiles('**/pom.xml', '.ci/jars/*', '**/package-lock.json', '**/requirements.txt') }}
          restore-keys: downloads-${{ matrix.step }}-

      - name: Run the step
        timeout-minutes: 120
        env:
          STEP: ${{ matrix.step }}
        run: bash .ci/test ${MODE:+"$MODE"} "$STEP"

      # Only on main: copies for each pull request would push the shared caches out.
      - name: Save the downloads
        if: github.ref == 'refs/heads/main' && steps.downloads.outputs.cache-hit != 'true'
        uses: actions/cache/save@v5
        with:
          path: |
            ~/.m2/repository
            ~/.npm
            ~/.cache/pip
          key: ${{ steps.downloads.outputs.cache-primary-key }}

      - name: Keep the logs
        if: failure()
        uses: actions/upload-artifact@v7
        with:
          name: logs-${{ matrix.step }}-${{ github.run_attempt }}
          path: target/logs
          if-no-files-found: ignore
          retention-days: 14

  # The one check to require for a merge: its name stays when the steps change.
  passed:
    needs: step
    # GitHub counts a skipped job as passed.
    if: always()
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    permissions: {}
    steps:
      - env:
          RESULT: ${{ needs.step.result }}
        run: test "$RESULT" = success
