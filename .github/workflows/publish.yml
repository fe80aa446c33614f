# When a maintainer publishes a release's draft, this uploads its wheels and source package to PyPI,
# and pushes its image and chart to the repository's container registry. It builds nothing, so users
# get exactly what the maintainer has reviewed. It needs no stored token.
# docs/internals/releasing.md has the one-time setup.
name: Publish

on:
  release:
    types: [published]

permissions: {}

jobs:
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

  # The runner has buildah and Helm. A second run pushes the same content again.
  registry:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: read
      packages: write
    env:
      GH_TOKEN: ${{ github.token }}
      GH_REPO: ${{ github.repository }}
      TAG: ${{ github.event.release.tag_name }}
    steps:
      - name: download the files and verify their checksums
        run: |
          gh release download "$TAG"
          sha256sum --check SHA256SUMS
      # The image comes first, so that a published chart never lacks it.
      - name: push one image for both processors to the address in the chart, and then the chart
        run: |
          version=${TAG#v}
          chart=kvnode-$version.tgz
          image=$(helm show values "$chart" | sed -n '/^image:/,/^$/ s/^  repository: //p')
          login=(--username "$GITHUB_ACTOR" --password-stdin "${image%%/*}")
          buildah login "${login[@]}" <<< "$GH_TOKEN"
          helm registry login "${login[@]}" <<< "$GH_TOKEN"
          buildah manifest create both
          for processor in x86_64 aarch64; do
            gunzip "kvnode-$version-image-$processor.tar.gz"
            buildah manifest add both "docker-archive:kvnode-$version-image-$processor.tar"
          done
          buildah manifest push --all --format v2s2 both "docker://$image:$version"
          helm push "$chart" "oci://$image/charts"
