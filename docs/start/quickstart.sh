#!/usr/bin/env bash
# Runs Pyramid and the sample application on the kind cluster "pyramid", which it creates if needed.
# It can be run again at any time. See docs/start/kubernetes.md.
# It must work with the bash 3.2 and the BSD tools of macOS.
set -euo pipefail
cd "$(dirname "$0")/../.."

cluster=pyramid
examples=docs/examples/kubernetes
timeout_seconds=600
timeout=--timeout=${timeout_seconds}s

step() { printf '\n== %s (%d:%02d)\n' "$1" $((SECONDS / 60)) $((SECONDS % 60)); }
fail() { echo "error: $*" >&2 && exit 1; }
require() { command -v "$1" >/dev/null || fail "$1 is missing; install it from $2"; }

check_prerequisites() {
    local memory_bytes
    require docker https://docs.docker.com/get-started/get-docker/
    require kind https://kind.sigs.k8s.io/docs/user/quick-start/
    require kubectl https://kubernetes.io/docs/tasks/tools/
    require helm https://helm.sh/docs/intro/install/
    docker buildx version >/dev/null ||
        fail "Docker's plugin buildx is missing; install it from https://github.com/docker/buildx"
    # Without an engine, some versions of Docker print 0 and succeed.
    memory_bytes=$(docker info --format '{{.MemTotal}}') || memory_bytes=0
    ((memory_bytes > 0)) || fail "Docker does not respond; start it, and check that \`docker info\` works without sudo"
    ((memory_bytes >= 6000000000)) ||
        fail "Docker has $((memory_bytes / 1000000)) MB of memory, which is too little to compile; give it 8 GB"
}

start_cluster() {
    local minor
    if ! kind get clusters | grep -x "$cluster" >/dev/null; then
        # With two CPUs, the requests of Kubernetes and of three replicas do not fit on one node.
        kind create cluster --name "$cluster" --kubeconfig "$kubeconfig" --config - <<END
apiVersion: kind.x-k8s.io/v1alpha4
kind: Cluster
nodes: [{role: control-plane}, {role: worker}, {role: worker}]
END
    fi
    kind get kubeconfig --name "$cluster" >"$kubeconfig"
    minor=$(kubectl get --raw /version | sed -n 's/.*"minor": *"\([0-9]*\).*/\1/p') ||
        fail "the cluster does not respond; run \`kind delete cluster --name $cluster\`, and try again"
    ((minor >= 33)) ||
        fail "Kubernetes 1.$minor is older than 1.33; update kind, run \`kind delete cluster --name $cluster\`, and try again"
}

start_bucket() {
    kubectl apply -f docs/examples/evaluation-s3/s3.yaml
    kubectl rollout status --namespace pyramid-s3 statefulset/s3 "$timeout"
}

load_images() {
    local version image
    version=$(sed -n 's/^appVersion: //p' helm/pyramid/Chart.yaml)
    for image in pyramid-operator pyramid-writer pyramid-pusher pyramid pyramid-orders; do
        # kind can fail to load an image that has a provenance attestation.
        docker buildx build --load --provenance=false --build-arg PROFILE=quick \
            --target "$image" --tag "localhost/$image:$version" .
        kind load docker-image --name "$cluster" "localhost/$image:$version"
    done
}

# Works like `kubectl create`, but also if the object exists.
ensure() { kubectl create "$@" --dry-run=client --output yaml | kubectl apply -f -; }

install_pyramid() {
    ensure namespace pyramid-system
    ensure secret generic bucket --namespace pyramid-system \
        --from-literal=accessKeyId=pyramid --from-literal=secretAccessKey=pyramid-secret
    helm upgrade --install pyramid helm/pyramid --namespace pyramid-system --hide-notes --wait "$timeout" \
        --set defaultWriter.spec.objectStore.bucket=pyramid \
        --set defaultWriter.spec.objectStore.endpoint=http://s3.pyramid-s3.svc:8333 \
        --set defaultWriter.spec.objectStore.credentialsSecretRef.name=bucket
    # Helm 3 does not wait for custom resources.
    kubectl wait --namespace pyramid-system --for=condition=Ready pwr/default "$timeout"
}

shop() { kubectl --namespace shop "$@"; }

deploy_application() {
    ensure namespace shop
    # A Pod that starts before its Stream is ready can wait a minute for its configuration.
    shop apply -f $examples/stream.yaml -f $examples/subscription.yaml
    # By default, the records would outlive the namespace, and the next run would need an approval.
    shop patch pstr/orders --type merge --patch '{"spec": {"deletionPolicy": "Delete"}}'
    shop wait --for=condition=Ready pstr/orders psub/orders-projector "$timeout"
    shop apply -f $examples/consumer.yaml -f $examples/producer.yaml -f $examples/job.yaml
    shop rollout status deployment/orders-projector "$timeout"
    shop rollout status deployment/orders-producer "$timeout"
    shop wait --for=condition=Complete job/orders-append "$timeout"
}

wait_for_orders() {
    local orders deadline=$((SECONDS + timeout_seconds))
    until
        orders=$(shop exec deployment/orders-projector --container orders -- \
            /orders check --database /data/orders.db 2>&1) && [[ $orders == *'"numbered":'[1-9]* ]]
    do
        ((SECONDS < deadline)) || fail "the consumer has no order of the producer: $orders"
        sleep 1
    done
    echo "$orders"
}

finish() {
    local code=$?
    if ((code != 0)) && [ -s "$kubeconfig" ]; then
        echo "The quickstart did not finish. Run it again to continue." >&2
        echo "To inspect the cluster: kind export kubeconfig --name $cluster && kubectl get pods,events -A" >&2
    fi
    rm -f "$kubeconfig"
}

step "1/7 Check the prerequisites"
check_prerequisites

# kubectl and Helm get a configuration with only the kind cluster, so that they cannot reach another
# one, even if the user changes the current context during the build.
kubeconfig=$(mktemp)
trap finish EXIT
kubectl() { KUBECONFIG=$kubeconfig command kubectl "$@"; }
helm() { KUBECONFIG=$kubeconfig command helm "$@"; }
# These would override that configuration, or select an emulated CPU.
# shellcheck disable=SC2086
unset ${!HELM_KUBE*} DOCKER_DEFAULT_PLATFORM

step "2/7 Start the kind cluster \"$cluster\""
start_cluster
step "3/7 Start the bucket"
start_bucket
step "4/7 Compile Pyramid and load its images, which is the longest step"
load_images
step "5/7 Install the operator and a Writer with three replicas"
install_pyramid
step "6/7 Deploy a stream, a consumer and two producers"
deploy_application
step "7/7 Wait for records in the consumer's database"
wait_for_orders

step "Pyramid is delivering records"
kind export kubeconfig --name "$cluster"
echo "Continue at docs/start/kubernetes.md#check-the-result"
echo "To remove the cluster: kind delete cluster --name $cluster"
