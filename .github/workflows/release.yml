# Not run: this workflow has never run on GitHub. Only actionlint checks it.
#
# Builds the packages, the image and the SDKs without caches. If the tests pass, attaches them to the tag's release.
name: Release

on:
  push:
    tags: [v*]

permissions:
  contents: read

defaults:
  run:
    shell: bash

jobs:
  test:
    uses: ./.github/workflows/test.yml

  packages:
    runs-on: ubuntu-24.04
    container:
      # The packages need a glibc that is no older than this system's.
      image: rust:1.100-bookworm
      options: --init
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: ./.github/actions/prepare
      - run: bash .ci/setup packages linters
      - run: python3 deploy/package.py
      - run: target/python/bin/python deploy/tests/test_packages.py target/packages
      - uses: actions/upload-artifact@v7
        with:
          name: release-packages
          path: target/packages
          if-no-files-found: error

  image:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - name: Build the image
        run: docker build -f deploy/Dockerfile --build-arg "BUILD_COMMIT=${GITHUB_SHA::7}" -t "verdict:$GITHUB_REF_NAME" .
      - name: Run the demo in it
        run: docker run --rm --init "verdict:$GITHUB_REF_NAME" demo
      - name: Save it
        run: docker save "verdict:$GITHUB_REF_NAME" | gzip >"verdict-image-$GITHUB_REF_NAME-linux-x86_64.tar.gz"
      - uses: actions/upload-artifact@v7
        with:
          name: release-image
          path: verdict-image-*.tar.gz
          if-no-files-found: error

  sdks:
    runs-on: ubuntu-24.04
    container: rust:1.100-bookworm
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: ./.github/actions/prepare
      - name: Python
        run: |
          python3 -m venv target/python
          target/python/bin/pip wheel --no-deps --wheel-dir target/sdks ./sdk/python
      - name: TypeScript
        working-directory: sdk/typescript
        run: |
          npm ci --ignore-scripts --no-audit --no-fund
          npm pack --pack-destination ../../target/sdks
      # In the layout of a Maven repository, because a jar without its POM does not name its dependencies.
      - name: Java
        run: |
          mvn --batch-mode --no-transfer-progress --strict-checksums --file sdk/java install -Prelease
          tar -czf "target/sdks/verdict-java-$GITHUB_REF_NAME.tar.gz" -C ~/.m2/repository \
            dev/verdict/verdict-{parent,client,jta,spring-boot-starter,plain-spring-boot-starter,testing}
      - uses: actions/upload-artifact@v7
        with:
          name: release-sdks
          path: target/sdks
          if-no-files-found: error

  # The only job that may write. It runs no code of the repository.
  attach:
    needs: [test, packages, image, sdks]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          pattern: release-*
          merge-multiple: true
      - name: Attach the files, to a new draft if the tag has no release
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          sha256sum verdict* >SHA256SUMS
          gh release view "$GITHUB_REF_NAME" >/dev/null ||
            gh release create "$GITHUB_REF_NAME" --draft --verify-tag --title "$GITHUB_REF_NAME" --notes "See CHANGELOG.md."
          gh release upload "$GITHUB_REF_NAME" --clobber verdict* SHA256SUMS
