name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  ci:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          # For the wheel with the lowest versions, the wheel without extras, and all else.
          python-version: |
            3.13
            3.15
            3.14
      - name: Install the programs that tests use
        run: |
          sudo apt-get update
          sudo apt-get install -y --no-install-recommends ffmpeg espeak-ng flite libsimde-dev
      - run: .ci/run
