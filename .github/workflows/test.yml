name: test

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      # Actions are pinned by commit, because a tag can be moved.
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      # The tests with real hosts create network namespaces, and are skipped without root. The
      # runner's PATH has its npm. Git refuses a repository that belongs to another user.
      - run: sudo git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: sudo env CI=true "PATH=$PATH" make --keep-going test test-system
