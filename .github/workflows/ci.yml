# Runs the gate for each change, and what it leaves out each night. This workflow has not been tried on GitHub.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *"

permissions:
  contents: read

jobs:
  tests:
    runs-on: ubuntu-latest
    timeout-minutes: 120
    container:
      image: condaforge/miniforge3
      options: --privileged --init  # the tests make network namespaces and mounts
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0  # earlier releases are tested from the history
      - run: mamba install --yes python=3.11 micromamba c-compiler
      - run: git config --global --add safe.directory "$PWD"
      - if: github.event_name != 'schedule'
        run: bash .ci/run
      - if: github.event_name == 'schedule'
        run: bash .ci/full --keep-going
