# Not run: this workflow has never run on GitHub. Only actionlint checks it.
#
# Runs each step of `.ci/test full` as a job of its own.
name: Nightly

on:
  schedule:
    - cron: 17 1 * * *
  workflow_dispatch:

permissions:
  contents: read

jobs:
  full:
    uses: ./.github/workflows/test.yml
    with:
      full: true
