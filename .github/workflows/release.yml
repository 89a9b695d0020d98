# Builds, tests and drafts a release for each version tag. See docs/releasing.md.
name: Release

on:
  push:
    tags: ["v[0-9]*"]

permissions:
  contents: read

env:
  CARGO_INCREMENTAL: 0
  # The checkout belongs to the runner's user, and the container runs as root.
  GIT_CONFIG_COUNT: 1
  GIT_CONFIG_KEY_0: safe.directory
  GIT_CONFIG_VALUE_0: "*"

jobs:
  ci:
    uses: ./.github/workflows/ci.yml

  release:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    needs: ci
    environment: release
    permissions:
      contents: write
    container:
      image: rust:1.100-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
          fetch-depth: 0
      - uses: actions/setup-node@v4
        with:
          node-version: 26
      # The build scripts of dependencies run in this step, which has no key.
      - run: make release-programs
      - run: make release NOVACRON_BIN_DIR=target/programs
        env:
          SIGNING_KEY_TEXT: ${{ secrets.SIGNING_KEY }}
      - run: make test SUITE=release PREBUILT=1
      - run: make release-publish
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
