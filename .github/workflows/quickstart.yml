name: Quickstart

on:
  schedule:
    - cron: "47 2 * * *"
  pull_request:
    paths:
      - .dockerignore
      - .github/workflows/quickstart.yml
      - Dockerfile
      - docs/examples/evaluation-s3/**
      - docs/examples/recipes/projection.*
      - docs/examples/recipes/requirements.txt
      - docs/examples/two-services/**
      - docs/start/kubernetes.md
      - docs/start/quickstart.sh
      - e2e/tools/cluster/kind-test.sh
      - helm/**
      - operator/**
  workflow_dispatch:
  workflow_call:
    inputs:
      published:
        description: Download the release of this run's tag, instead of compiling the checkout.
        type: boolean
        default: false

permissions:
  contents: read

# In a release, github.workflow would name the caller's group.
concurrency:
  group: quickstart-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  # Like a new user, this job has no cache and installs only what the page names.
  kind:
    name: kind on ${{ matrix.runner }}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    steps:
      - uses: actions/checkout@d23441a48e516b6c34aea4fa41551a30e30af803 # v6.1.0
        with:
          persist-credentials: false
      - uses: helm/kind-action@ef37e7f390d99f746eb8b610417061a60e82a6cc # v1.14.0
        with:
          version: v0.31.0
          install_only: true
      - uses: azure/setup-helm@1a275c3b69536ee54be43f2070a358922e12c8d4 # v4.3.1
        with:
          version: v4.2.0
      - if: ${{ !inputs.published }}
        run: e2e/tools/cluster/kind-test.sh
      - name: Run the published quickstart
        if: inputs.published
        run: |
          name=pyramid-${GITHUB_REF_NAME#v}
          curl -fsSL "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/releases/download/$GITHUB_REF_NAME/$name-quickstart.tar.gz" | tar -xz
          e2e/tools/cluster/kind-test.sh "$name"
      - name: Collect the state of the cluster
        if: failure()
        run: |
          kind export logs --name pyramid kind-logs
          kind export kubeconfig --name pyramid
          kubectl get pods,events --all-namespaces
      - uses: actions/upload-artifact@b7c566a772e6b6bfb58ed0dc250532a479d7789f # v6.0.0
        if: failure()
        with:
          name: kind-logs-${{ matrix.runner }}
          path: kind-logs
          retention-days: 14
