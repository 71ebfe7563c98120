#!/usr/bin/env bash
# Compares each customer's total in the two databases. The checkout stops during the comparison, so
# that the projector can catch up. Exits with 1 if the totals differ after SECONDS (default 120).
# Usage: compare.sh [SECONDS]
set -euo pipefail
timeout_seconds=${1:-120}

shop() { kubectl --namespace shop "$@"; }
query() { shop exec statefulset/postgresql -- psql --username "$1" --no-align --tuples-only --command "$2"; }
totals() { query "$1" "SELECT string_agg(customer || ' ' || cents, ', ' ORDER BY customer) FROM $2"; }

trap 'shop scale deployment/checkout --replicas=1 >/dev/null' EXIT
shop scale deployment/checkout --replicas=0 >/dev/null
shop wait --for=delete pod --selector app=checkout --timeout=120s >/dev/null

sold=$(totals checkout '(SELECT customer, sum(cents) AS cents FROM orders GROUP BY customer) AS totals')
[ -n "$sold" ] || { echo "error: the checkout has stored no order" >&2 && exit 1; }
deadline=$((SECONDS + timeout_seconds))
while :; do
    projected=$(totals projector totals)
    if [ "$projected" = "$sold" ] || ((SECONDS >= deadline)); then break; fi
    sleep 1
done
echo "checkout:  $sold"
echo "projector: $projected"
[ "$projected" = "$sold" ] || { echo "error: the totals differ; run \`pyramid install-check --namespace shop\`" >&2 && exit 1; }
echo "The totals of $(query checkout 'SELECT count(*) FROM orders') orders are equal."
