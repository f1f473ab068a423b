# Publishes a release when a tag such as v1.2.3 or v1.2.3-rc.1 is pushed. docs/releases.md lists the artifacts.
# Everything is published under the owner of the repository with the workflow's own token, so a fork needs no secrets.
name: release
on:
  push:
    tags: ["v*"]
permissions:
  contents: read
concurrency: release-${{ github.ref }}
jobs:
  # Rejects a malformed tag or an unfinished changelog before anything is built.
  prepare:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      version: ${{ steps.names.outputs.version }}
      registry: ${{ steps.names.outputs.registry }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Extract the release notes
        run: >-
          scripts/release-notes.sh "$GITHUB_REF_NAME" CHANGELOG.md
          "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME" >notes.md
      - uses: actions/upload-artifact@v4
        with:
          name: notes
          path: notes.md
      - id: names
        name: Derive the version and the registry path, which must be lowercase
        run: |
          echo "version=${GITHUB_REF_NAME#v}" >>"$GITHUB_OUTPUT"
          echo "registry=ghcr.io/${GITHUB_REPOSITORY_OWNER,,}" >>"$GITHUB_OUTPUT"

  test:
    needs: prepare
    uses: ./.github/workflows/ci.yml

  # kvctrld links libzmq through cgo, so each architecture is built on a machine of that architecture.
  packages:
    needs: prepare
    strategy:
      matrix:
        machine: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.machine }}
    timeout-minutes: 30
    container: golang:1.27-bookworm # Debian 12 determines the oldest C library that the binary runs with.
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: git config --global --add safe.directory "$PWD"
      - run: make release VERSION="$GITHUB_REF_NAME"
      - uses: actions/upload-artifact@v4
        with:
          name: dist-${{ matrix.machine }}
          path: dist/*
          if-no-files-found: error

  wheel-and-chart:
    needs: prepare
    runs-on: ubuntu-24.04 # This runner image includes Python and Helm.
    timeout-minutes: 15
    env:
      REGISTRY: ${{ needs.prepare.outputs.registry }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: make wheel chart VERSION="$GITHUB_REF_NAME" IMAGE="$REGISTRY/kvctrld"
      - uses: actions/upload-artifact@v4
        with:
          name: dist-wheel-and-chart
          path: dist/*
          if-no-files-found: error

  # Pushes one untagged image per architecture. The publish job joins them under the version tag.
  images:
    needs: [prepare, test]
    strategy:
      matrix:
        machine: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.machine }}
    timeout-minutes: 30
    permissions:
      contents: read
      packages: write
    env:
      VERSION: ${{ needs.prepare.outputs.version }}
      IMAGE: ${{ needs.prepare.outputs.registry }}/kvctrld
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Log in to the registry
        env:
          TOKEN: ${{ github.token }}
        run: echo "$TOKEN" | docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin
      - name: Build and push the image
        run: |
          docker buildx create --use
          docker buildx build --target kvctrld \
            --build-arg VERSION="$VERSION" \
            --build-arg COMMIT="$(git rev-parse --short=12 HEAD)" \
            --label org.opencontainers.image.source="$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" \
            --label org.opencontainers.image.version="$VERSION" \
            --label org.opencontainers.image.revision="$GITHUB_SHA" \
            --label org.opencontainers.image.licenses=Apache-2.0 \
            --output "type=image,name=$IMAGE,push-by-digest=true,name-canonical=true,push=true" \
            --metadata-file "$RUNNER_TEMP/metadata.json" .
          jq -er '."containerimage.digest"' "$RUNNER_TEMP/metadata.json" >"$RUNNER_ARCH.digest"
      - name: Check that the image starts and reports the version
        run: docker run --rm "$IMAGE@$(cat "$RUNNER_ARCH.digest")" version | grep -F "kvctrld $VERSION ("
      - uses: actions/upload-artifact@v4
        with:
          name: digest-${{ matrix.machine }}
          path: "*.digest"
          if-no-files-found: error

  # The only job that publishes under a version. The GitHub release comes last, so that it never refers to an image or
  # a chart that does not exist.
  publish:
    needs: [prepare, packages, wheel-and-chart, images]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
      packages: write
    env:
      VERSION: ${{ needs.prepare.outputs.version }}
      REGISTRY: ${{ needs.prepare.outputs.registry }}
    steps:
      - uses: actions/download-artifact@v4
        with:
          pattern: dist-*
          path: dist
          merge-multiple: true
      - uses: actions/download-artifact@v4
        with:
          pattern: digest-*
          path: digests
          merge-multiple: true
      - uses: actions/download-artifact@v4
        with:
          name: notes
      - name: Log in to the registry
        env:
          TOKEN: ${{ github.token }}
        run: |
          echo "$TOKEN" | docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin
          echo "$TOKEN" | helm registry login ghcr.io --username "$GITHUB_ACTOR" --password-stdin
      - name: Tag the multi-architecture image
        run: |
          images=()
          for file in digests/*.digest; do
            images+=("$REGISTRY/kvctrld@$(cat "$file")")
          done
          docker buildx imagetools create --tag "$REGISTRY/kvctrld:$VERSION" "${images[@]}"
      - name: Push the Helm chart
        run: helm push "dist/kvctrl-$VERSION.tgz" "oci://$REGISTRY/charts"
      - name: Compute the checksums
        working-directory: dist
        run: sha256sum -- *.deb *.tar.gz *.tgz *.whl >SHA256SUMS
      - name: Create the GitHub release
        env:
          GH_TOKEN: ${{ github.token }}
          PRERELEASE: ${{ contains(github.ref_name, '-rc.') }}
        run: |
          cat >>notes.md <<END

          ### Container image and Helm chart

          - Image for amd64 and arm64: \`$REGISTRY/kvctrld:$VERSION\`
          - Chart: \`helm install kvctrl oci://$REGISTRY/charts/kvctrl --version $VERSION -f kvctrl-values.yaml\`
          END
          gh release create "$GITHUB_REF_NAME" dist/* --repo "$GITHUB_REPOSITORY" --verify-tag \
            --title "kvctrl $VERSION" --notes-file notes.md --prerelease="$PRERELEASE"
