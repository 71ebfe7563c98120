#!/usr/bin/env bash
# Runs the commands of docs/start/kubernetes.md on kind, and checks that the Pods stay up for five minutes.
# It then installs again, before and after "Remove". It needs what that page needs, and leaves the cluster.
# Usage: kind-test.sh [DIRECTORY], the unpacked quickstart of a published version. The default is the checkout.
set -euo pipefail
cd "${1:-$(dirname "$0")/../../..}"

# The page's commands use the current context, so they get a configuration without other clusters.
KUBECONFIG=$(mktemp)
export KUBECONFIG
trap 'rm -f "$KUBECONFIG"' EXIT

fail() { echo "$*" >&2 && exit 1; }

# run HEADING: runs the shell blocks below a heading of the page.
run() {
    local commands
    commands=$(awk -v wanted="## $1" '
        /^## / { heading = $0 }
        /^```/ { in_block = $0 == "```sh"; next }
        in_block && heading == wanted
    ' docs/start/kubernetes.md)
    [ -n "$commands" ] || fail "the page has no commands below \"$1\""
    bash -euxo pipefail -c "$commands"
}

# Prints the name, UID, phase and restart counts of each Pod that has not completed.
pods() {
    for namespace in pyramid-s3 pyramid-system shop; do
        kubectl get pods --namespace "$namespace" --field-selector 'status.phase!=Succeeded' --output \
            jsonpath='{range .items[*]}{.metadata.name} {.metadata.uid} {.status.phase} {.status..restartCount}{"\n"}{end}' ||
            return
    done
}

run "Install"
before=$(pods)
echo "Waiting five minutes"
sleep 300
after=$(pods)
diff <(echo "$before") <(echo "$after") || fail "these Pods did not stay up"
if grep -Ev ' Running( 0)+$' <<<"$after"; then
    fail "these Pods have restarted or are not running"
fi

run "Check the result"
run "Delete the leader"
run "Test the installation"
run "Install"
run "Remove"
run "Install"
