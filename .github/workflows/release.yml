# Pushing the tag vVERSION publishes the packages as a release, and the image on ghcr.io.
# actionlint accepts this workflow, but it has never run.
name: Release

on:
  push:
    tags: ["v[0-9]*"]

permissions:
  contents: read

defaults:
  run:
    shell: bash

jobs:
  # The release program skips this check without cargo-deny or the database. This job cannot.
  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: cargo install --locked cargo-deny
      - run: cargo deny --locked check advisories

  build:
    strategy:
      matrix:
        include:
          - { architecture: x86_64, runner: ubuntu-24.04 }
          - { architecture: aarch64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 240
    env:
      ARCHITECTURE: ${{ matrix.architecture }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Compare the tag with the version
        run: |
          version=$(cargo pkgid wallaby | sed 's/.*[#@]//')
          if [ "v$version" != "$GITHUB_REF_NAME" ]; then
            echo "::error::Cargo.toml has version $version, so the tag must be v$version"
            exit 1
          fi
      - name: Install the linker and the tools for profiles
        run: |
          python3 -m venv "$RUNNER_TEMP/linker"
          "$RUNNER_TEMP/linker/bin/pip" install cargo-zigbuild
          echo "$RUNNER_TEMP/linker/bin" >> "$GITHUB_PATH"
          rustup target add "$ARCHITECTURE-unknown-linux-musl"
          rustup component add llvm-tools
      - name: Build the packages, and run their smoke test
        run: cargo run --locked --package check --bin release
      - name: Build the image
        working-directory: target/packages
        run: |
          name=wallaby-${GITHUB_REF_NAME#v}-$ARCHITECTURE
          tar -xzf "$name.tar.gz"
          docker build --tag "wallaby:$ARCHITECTURE" --file "$name/container/Containerfile" "$name"
          docker run --rm "wallaby:$ARCHITECTURE" version
          docker save --output "$ARCHITECTURE.image" "wallaby:$ARCHITECTURE"
      - uses: actions/upload-artifact@v5
        with:
          name: ${{ matrix.architecture }}
          path: |
            target/packages/*.tar.gz
            target/packages/*.deb
            target/packages/*.image
          if-no-files-found: error

  # Nothing is published until both architectures have been built.
  publish:
    needs: [advisories, build]
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    permissions:
      contents: write
      packages: write
    env:
      GH_TOKEN: ${{ github.token }}
    steps:
      - uses: actions/download-artifact@v5
        with:
          merge-multiple: true
      - name: Push the image
        run: |
          image=ghcr.io/${GITHUB_REPOSITORY,,}:${GITHUB_REF_NAME#v}
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<< "$GH_TOKEN"
          for architecture in x86_64 aarch64; do
            docker load --input "$architecture.image"
            docker tag "wallaby:$architecture" "$image-$architecture"
            docker push "$image-$architecture"
          done
          docker buildx imagetools create --tag "$image" "$image-x86_64" "$image-aarch64"
      - name: Create the release
        run: |
          sha256sum wallaby* > SHA256SUMS
          changelog=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME/CHANGELOG.md
          gh release create "$GITHUB_REF_NAME" wallaby* SHA256SUMS --repo "$GITHUB_REPOSITORY" \
            --verify-tag --title "Wallaby ${GITHUB_REF_NAME#v}" --notes "See $changelog"
