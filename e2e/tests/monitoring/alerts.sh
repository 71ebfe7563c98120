#!/usr/bin/env bash
# Tests the alerts that the chart renders and the alert of the restore drill, and checks that each
# has a test and links to its runbook. `make docs` checks that the runbook exists.
set -euo pipefail
cd "$(dirname "$0")/../../.."
work="$(mktemp -d)"
trap 'rm -rf "$work"' EXIT

.tools/helm template pyramid helm/pyramid --set defaultWriter.create=false --set monitoring.rules.enabled=true \
    --show-only templates/prometheusrule.yaml | sed -n '/^  groups:/,$p' >"$work/all.yaml"
sed '1,/^  groups:/d' docs/examples/restore-drill/alert.yaml >>"$work/all.yaml"
.tools/promtool check rules "$work/all.yaml"

for alert in $(sed -n 's/^ *- alert: //p' "$work/all.yaml"); do
    grep -q "alertname: $alert$" e2e/tests/monitoring/alerts.yaml || { echo "$alert has no test" >&2; exit 1; }
    grep -qi "runbook_url: .*#$alert$" "$work/all.yaml" || { echo "$alert has no runbook" >&2; exit 1; }
done

# Annotations are ignored, because promtool would compare them verbatim.
sed '/^ *annotations:/,/^ *runbook_url:/d' "$work/all.yaml" >"$work/rules.yaml"
cp e2e/tests/monitoring/alerts.yaml "$work/tests.yaml"
.tools/promtool test rules "$work/tests.yaml"
