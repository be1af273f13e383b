# Builds the archives, the image and the book of a tag, and keeps them as artifacts of the run. It publishes nothing.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

defaults:
  run:
    shell: bash

jobs:
  build:
    # The Debian package needs a C library that is as new as this system's, and so does the base of the image.
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false

      - name: Check that the tag is the version of the workspace
        run: |
          version=$(sed -n 's/^version = "\(.*\)"$/\1/p' Cargo.toml)
          if [ "$GITHUB_REF_NAME" != "v$version" ]; then
            echo "error: the tag is $GITHUB_REF_NAME, but the version in Cargo.toml is $version" >&2
            exit 1
          fi

      - name: Install Rust and musl
        run: |
          sudo apt-get update && sudo apt-get install -y musl-tools
          rustup toolchain install 1.100 --profile minimal --no-self-update
          rustup default 1.100

      - name: Build the archives
        run: cargo xtask dist
      - uses: actions/upload-artifact@v7
        with:
          name: archives
          path: target/archives
          if-no-files-found: error

      - name: Build the image from the Debian package
        run: |
          version=${GITHUB_REF_NAME#v}
          docker build --tag "tidelog:$version" --file tools/packaging/Containerfile target/archives
          [ "$(docker run --rm "tidelog:$version" --version)" = "tidelog $version" ]
          docker save "tidelog:$version" | gzip >"target/tidelog-$version-image.tar.gz"
      - uses: actions/upload-artifact@v7
        with:
          name: image
          path: target/tidelog-*-image.tar.gz
          if-no-files-found: error

      - name: Build the book
        run: |
          cargo install --locked mdbook@0.5.4 mdbook-mermaid@0.17.1
          cargo xtask book
      - uses: actions/upload-artifact@v7
        with:
          name: book
          path: target/book
          if-no-files-found: error
