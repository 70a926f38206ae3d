# Runs the same gate as everywhere else. This workflow has not been tried on GitHub.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  gate:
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
      - run: git config --global --add safe.directory "$PWD" && bash .ci/run
