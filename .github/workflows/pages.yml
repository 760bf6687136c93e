# Publishes the lab, the tour, the course and rustdoc. It does nothing until the owner of the repository switches it on:
#   1. Under Settings > Pages, choose the source "GitHub Actions".
#   2. Under Settings > Secrets and variables > Actions, set the variable PUBLISH_PAGES to true.
name: Pages

on:
  push:
    branches: [main]
  workflow_dispatch:

permissions:
  contents: read

concurrency: pages

env:
  RUSTUP_TOOLCHAIN: '1.95'

jobs:
  build:
    if: vars.PUBLISH_PAGES == 'true'
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - run: cargo doc --locked --workspace --no-deps
      - run: .ci/site target/site target/doc "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_SHA"
      - uses: actions/upload-pages-artifact@v3
        with:
          path: target/site

  # Only this job may publish, and it runs none of the dependencies' build scripts.
  deploy:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      pages: write
      id-token: write
    environment:
      name: github-pages
      url: ${{ steps.deployment.outputs.page_url }}
    steps:
      - id: deployment
        uses: actions/deploy-pages@v4
