# Publishes the documentation, the signed apt repository and the wheel on GitHub Pages. A tag adds its
# packages to the repository. Other runs build no package: they only renew the signatures, which expire
# after 120 days. docs/development/releases.md#publish-an-apt-repository describes the setup.
name: release

on:
  push:
    tags: ["v[0-9]+.[0-9]+.[0-9]+"]
  schedule:
    - cron: "17 4 1 * *"
  workflow_dispatch:

permissions: {}

# Each run continues with the repository of the previous release.
concurrency:
  group: release
  cancel-in-progress: false

env:
  GH_REPO: ${{ github.repository }}
  NEW_TAG: ${{ github.event_name == 'push' && github.ref_name || '' }}

jobs:
  # This job has the signing key, and cannot publish anything.
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    environment: release
    permissions:
      contents: read
    steps:
      # `make release` checks these files against their signature before it signs them again.
      - name: Download the repository of the previous release
        id: previous
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          previous=$(gh release list --exclude-drafts --exclude-pre-releases --json tagName,publishedAt \
            --jq 'max_by(.publishedAt).tagName // ""')
          if [[ -n $previous ]]; then
            gh release download "$previous" --pattern site.tar --dir "$RUNNER_TEMP"
            tar --extract --file "$RUNNER_TEMP/site.tar" --directory "$RUNNER_TEMP" ./apt
          elif [[ -z $NEW_TAG ]]; then
            echo "::error::There is no release whose signatures could be renewed. Push a tag first."
            exit 1
          fi
          echo "tag=${NEW_TAG:-$previous}" >>"$GITHUB_OUTPUT"
      # Actions are pinned by commit, because a tag can be moved.
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          ref: refs/tags/${{ steps.previous.outputs.tag }}
          persist-credentials: false
      # The packages are built in namespaces, as root. Git refuses a repository of another user.
      - name: Install the build tools
        run: |
          sudo git config --global --add safe.directory "$GITHUB_WORKSPACE"
          sudo apt-get update
          sudo apt-get install --yes debootstrap apt-utils debian-archive-keyring
          sudo make setup
      - name: Build the site
        env:
          KEY: ${{ secrets.SIGNING_KEY }}
          TAG: ${{ steps.previous.outputs.tag }}
        run: |
          key=$(mktemp)
          trap 'rm "$key"' EXIT
          printenv KEY >"$key"
          options=()
          [[ -n $NEW_TAG ]] || options=(RELEASES=)
          sudo make release-site "TAG=$TAG" "SIGNING_KEY=$key" "REPOSITORY=$RUNNER_TEMP/apt" "${options[@]}"
      - uses: actions/upload-pages-artifact@fc324d3547104276b827a68afc52ff2a11cc49c9 # v5.0.0
        with:
          path: build/docs-site

  # This job has no signing key, and runs none of the project's code.
  publish:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    environment:
      name: github-pages
      url: ${{ steps.pages.outputs.page_url }}
    permissions:
      contents: write # creates the GitHub release
      pages: write
      id-token: write # proves the deployment's origin to GitHub Pages
    steps:
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          name: github-pages
      - run: mv artifact.tar site.tar && tar --extract --file site.tar ./apt
      # This fails for a tag that was already released, so a published package is never replaced.
      - name: Create the GitHub release
        if: env.NEW_TAG != ''
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          gh release create "$NEW_TAG" --verify-tag --notes "CHANGELOG.md lists the changes." \
            site.tar "apt/vmpool-${NEW_TAG#v}-py3-none-any.whl"
      - id: pages
        uses: actions/deploy-pages@cd2ce8fcbc39b97be8ca5fce6e763baed58fa128 # v5.0.0
      # GitHub Pages may report success and keep the previous deployment of the same commit.
      - name: Check that the new signatures are served
        env:
          SITE: ${{ steps.pages.outputs.page_url }}
        run: |
          for _ in {1..30}; do
            curl --fail --silent --location --max-time 20 "${SITE%/}/apt/SHA256SUMS.gpg" |
              cmp --silent - apt/SHA256SUMS.gpg && exit
            sleep 30
          done
          echo "::error::The site still serves the old signatures. See docs/development/releases.md#publish-an-apt-repository."
          exit 1
