# Builds a release for both processors, and drafts it if the run is for a tag. Nothing is public
# until a maintainer publishes the draft. docs/reference/untested.md says which steps have ever run.
name: Release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  # This job comes first, because it also checks the tag.
  chart-and-source:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    outputs:
      version: ${{ steps.version.outputs.version }}
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - id: version
        name: check that the tag and the files have one version
        run: |
          version=$(sed -n 's/^version = "\(.*\)"/\1/p' pyproject.toml)
          [ "$GITHUB_REF_TYPE" != tag ] || [ "$GITHUB_REF_NAME" = "v$version" ]
          grep -x "__version__ = \"$version\"" kvnode/__init__.py
          helm show chart deploy/chart | grep -x "appVersion: $version"
          helm show chart deploy/chart | grep -x "version: $version"
          echo "version=$version" >> "$GITHUB_OUTPUT"
      # The publishing workflow pushes the image to this address, which must be in lower case.
      - id: chart
        name: package the chart, with the address of the image
        env:
          REGISTRY: ghcr.io
        run: |
          line="  repository: $REGISTRY/${GITHUB_REPOSITORY,,}"
          sed -i "s|^  repository: kvnode$|$line|" deploy/chart/values.yaml
          grep -xF "$line" deploy/chart/values.yaml
          helm package deploy/chart --destination dist
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - run: pip install build && python -m build --sdist
      - uses: actions/upload-artifact@v7
        with:
          name: chart-and-source
          path: dist
          if-no-files-found: error

  archive:
    needs: chart-and-source
    runs-on: ${{ matrix.machine }}
    timeout-minutes: 90
    strategy:
      matrix:
        machine: [ubuntu-24.04, ubuntu-24.04-arm]
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: ./.github/actions/set-up
      # The image has cargo, which downloads the licence texts of the Rust crates.
      - name: build on Debian 12, so that the tarball runs with an older glibc
        run: |
          git archive HEAD | docker run --interactive --workdir /src --volume "$PWD/dist:/src/dist" \
            --volume "$(command -v micromamba):/usr/local/bin/micromamba:ro" \
            rust:1-slim-bookworm sh -ec '
              tar -x
              apt-get update
              apt-get install -y --no-install-recommends ca-certificates make
              micromamba create --yes --prefix /opt/python -c conda-forge "python=$(cat .python-version)"
              PYTHON=/opt/python/bin/python3 make release'
      - name: test it on Debian 11 and 13
        run: >-
          sudo env "PATH=$PATH" "KVNODE_TEST_ARCHIVE=$(echo dist/*.tar.gz)"
          make test-deploy ARGS="--no-skips tests/deploy/test_tarball.py"
      - uses: actions/upload-artifact@v7
        with:
          name: archive-${{ runner.arch }}
          path: dist
          if-no-files-found: error

  # The settings of cibuildwheel are in pyproject.toml.
  wheels:
    needs: chart-and-source
    runs-on: ${{ matrix.machine }}
    timeout-minutes: 90
    strategy:
      matrix:
        machine: [ubuntu-24.04, ubuntu-24.04-arm]
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - run: pipx run 'cibuildwheel==4.*' --output-dir dist
      - uses: actions/upload-artifact@v7
        with:
          name: wheels-${{ runner.arch }}
          path: dist
          if-no-files-found: error

  # A registry has no drafts, so the image is a file until the publishing workflow pushes it.
  image:
    needs: chart-and-source
    runs-on: ${{ matrix.machine }}
    timeout-minutes: 60
    strategy:
      matrix:
        machine: [ubuntu-24.04, ubuntu-24.04-arm]
    env:
      VERSION: ${{ needs.chart-and-source.outputs.version }}
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - run: |
          docker build -f deploy/Containerfile -t "kvnode:$VERSION" .
          docker run "kvnode:$VERSION" kvnode version
          mkdir dist
          docker save -o "dist/kvnode-$VERSION-image-$(uname -m).tar" "kvnode:$VERSION"
          gzip dist/*.tar
      - uses: actions/upload-artifact@v7
        with:
          name: image-${{ runner.arch }}
          path: dist
          if-no-files-found: error

  draft:
    if: github.ref_type == 'tag'
    needs: [archive, wheels, image]
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: write
    env:
      GH_TOKEN: ${{ github.token }}
      GH_REPO: ${{ github.repository }}
    steps:
      # This job may change releases, so its action is pinned to a commit. A tag can be moved.
      - uses: actions/download-artifact@9000827ccba6bdab643e8b6fd33ac0654aef8333  # v8.0.2
        with:
          merge-multiple: true
      - run: |
          sha256sum kvnode-* > SHA256SUMS
          gh release create "$GITHUB_REF_NAME" kvnode-* SHA256SUMS --draft --verify-tag \
            --notes "See $GITHUB_SERVER_URL/$GH_REPO/blob/$GITHUB_REF_NAME/CHANGELOG.md"
