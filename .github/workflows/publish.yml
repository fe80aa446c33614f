# Uploads a release's wheels and source package to PyPI when a maintainer publishes its draft.
# It uses trusted publishing, so there is no token. docs/internals/releasing.md has the one-time setup.
# This workflow has never run.
name: Publish

on:
  release:
    types: [published]

permissions: {}

jobs:
  # It builds nothing, so PyPI gets exactly the files that the maintainer has reviewed.
  pypi:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    environment: pypi
    permissions:
      contents: read
      id-token: write
    steps:
      - name: download the packages and verify their checksums
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
          TAG: ${{ github.event.release.tag_name }}
        run: |
          gh release download "$TAG"
          sha256sum --check SHA256SUMS
          mkdir dist
          mv "kvnode-${TAG#v}.tar.gz" "kvnode-${TAG#v}"-*.whl dist
      - uses: pypa/gh-action-pypi-publish@release/v1
        with:
          skip-existing: true   # a second run completes an interrupted upload
