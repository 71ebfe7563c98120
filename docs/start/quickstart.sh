#!/usr/bin/env bash
# Runs Pyramid and two sample services on the kind cluster "pyramid", which it creates if needed.
# It can be run again at any time. See docs/start/kubernetes.md.
# It must work with the bash 3.2 and the BSD tools of macOS.
set -euo pipefail
cd "$(dirname "$0")/../.."

# The published copy of this script has other values here, and compiles nothing.
registry=localhost
download_url=
plain_http=false
version=$(sed -n 's/^appVersion: //p' helm/pyramid/Chart.yaml)

cluster=pyramid
examples=docs/examples/two-services
recipes=docs/examples/recipes
# The CLI stays here until it is complete and verified.
partial=bin/partial
timeout_seconds=600
timeout=--timeout=${timeout_seconds}s

step() { printf '\n== %s (%d:%02d)\n' "$1" $((SECONDS / 60)) $((SECONDS % 60)); }
fail() { echo "error: $*" >&2 && exit 1; }
require() { command -v "$1" >/dev/null || fail "$1 is missing; install it from $2"; }
is_published() { [ -n "$download_url" ]; }

check_prerequisites() {
    local memory_bytes
    require docker https://docs.docker.com/get-started/get-docker/
    require kind https://kind.sigs.k8s.io/docs/user/quick-start/
    require kubectl https://kubernetes.io/docs/tasks/tools/
    require helm https://helm.sh/docs/intro/install/
    # Without an engine, some versions of Docker print 0 and succeed.
    memory_bytes=$(docker info --format '{{.MemTotal}}') || memory_bytes=0
    ((memory_bytes > 0)) || fail "Docker does not respond; start it, and check that \`docker info\` works without sudo"
    docker buildx version >/dev/null ||
        fail "Docker's plugin buildx is missing; install it from https://github.com/docker/buildx"
    if is_published; then
        require curl https://curl.se
    else
        ((memory_bytes >= 6000000000)) ||
            fail "Docker has $((memory_bytes / 1000000)) MB of memory, which is too little to compile; give it 8 GB"
    fi
}

start_cluster() {
    local minor image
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
    image=$(kubectl get statefulset/default-writer --namespace pyramid-system --ignore-not-found \
        --output 'jsonpath={.spec.template.spec.containers[0].image}')
    [[ -z $image || $image == "$registry/pyramid-writer:$version" ]] ||
        fail "the cluster runs another version, $image; run \`kind delete cluster --name $cluster\`, and try again"
}

start_bucket() {
    kubectl apply -f docs/examples/evaluation-s3/s3.yaml
    kubectl rollout status --namespace pyramid-s3 statefulset/s3 "$timeout"
}

# kind can fail to load an image that has a provenance attestation.
build() { docker buildx build --provenance=false --build-arg PROFILE=quick "$@" .; }

load_images() {
    local image
    for image in pyramid-operator pyramid-writer pyramid-pusher pyramid pyramid-orders; do
        build --target "$image" --load --tag "$registry/$image:$version"
        kind load docker-image --name "$cluster" "$registry/$image:$version"
    done
}

load_projector() {
    docker buildx build --provenance=false --file $examples/Dockerfile --load --tag localhost/projector:1 $recipes
    kind load docker-image --name "$cluster" localhost/projector:1
}

install_cli() {
    "$partial/pyramid" --version
    mv -f "$partial/pyramid" bin
}

build_cli() {
    if [ "$(uname -s)" = Linux ]; then
        build --target pyramid --output "type=local,dest=$partial"
    elif command -v cargo >/dev/null; then
        echo "The images have the CLI only for Linux. Compiling it for this system takes almost as long again."
        cargo build --locked --profile quick --package pyramid --target-dir target
        cp target/quick/pyramid $partial
    else
        echo "warning: the CLI for this system needs Rust; install it from https://rustup.rs, and run this again" >&2
        return
    fi
    install_cli
}

# The checksums come with this script, so the signature of its archive also covers the CLI.
download_cli() {
    local platform archive expected found
    platform=$(uname -sm | tr 'A-Z ' 'a-z-' | sed 's/x86_64/amd64/; s/aarch64/arm64/')
    archive=pyramid-$version-$platform.tar.gz
    expected=$(awk -v name="$archive" '$2 == name { print $1 }' CLI-SHA256SUMS)
    if [ -z "$expected" ]; then
        echo "warning: $version has no CLI for $platform; see docs/guides/install.md#get-the-cli" >&2
        return
    fi
    curl --fail --location --retry 3 --progress-bar --output "$partial/$archive" "$download_url/$archive"
    found=$(if command -v sha256sum >/dev/null; then sha256sum; else shasum -a 256; fi <"$partial/$archive")
    [ "${found%% *}" = "$expected" ] ||
        fail "$download_url/$archive has the SHA-256 ${found%% *} instead of $expected, so it was not installed"
    tar -xzf "$partial/$archive" -C $partial pyramid
    install_cli
}

# Works like `kubectl create`, but also if the object exists.
ensure() { kubectl create "$@" --dry-run=client --output yaml | kubectl apply -f -; }

install_pyramid() {
    local chart=(helm/pyramid)
    if is_published; then
        chart=("oci://$registry/charts/pyramid" --version "$version" --plain-http="$plain_http")
    fi
    ensure namespace pyramid-system
    ensure secret generic bucket --namespace pyramid-system \
        --from-literal=accessKeyId=pyramid --from-literal=secretAccessKey=pyramid-secret
    helm upgrade --install pyramid "${chart[@]}" --namespace pyramid-system --hide-notes --wait "$timeout" \
        --reuse-values \
        --set defaultWriter.spec.objectStore.bucket=pyramid \
        --set defaultWriter.spec.objectStore.endpoint=http://s3.pyramid-s3.svc:8333 \
        --set defaultWriter.spec.objectStore.credentialsSecretRef.name=bucket
    # Helm 3 does not wait for custom resources.
    kubectl wait --namespace pyramid-system --for=condition=Ready pwr/default "$timeout"
}

shop() { kubectl --namespace shop "$@"; }

# Each service has a role and a database with its own name.
psql() { shop exec --stdin statefulset/postgresql -- psql --quiet --set ON_ERROR_STOP=1 --username "$@"; }

start_databases() {
    local service
    ensure namespace shop
    shop apply -f $examples/postgresql.yaml
    shop rollout status statefulset/postgresql "$timeout"
    for service in checkout projector; do
        docker run --rm "$registry/pyramid:$version" sql postgresql | psql $service
    done
}

deploy_services() {
    # A Pod that starts before its Stream is ready can wait a minute for its configuration.
    shop apply -f $recipes/projection.yaml
    # By default, the records would outlive the namespace, and the next run would need an approval.
    shop patch pstr/orders --type merge --patch '{"spec": {"deletionPolicy": "Delete"}}'
    shop wait --for=condition=Ready pstr/orders psub/orders-projector "$timeout"
    shop apply -f $examples/checkout.yaml -f $examples/projector.yaml
    shop rollout status deployment/checkout "$timeout"
    shop rollout status deployment/projector "$timeout"
}

# The total must rise, because the database may still have the orders of an earlier run.
wait_for_orders() {
    local cents before='' deadline=$((SECONDS + timeout_seconds))
    while :; do
        cents=$(psql projector --no-align --tuples-only 2>&1 <<<'SELECT coalesce(sum(cents), 0) FROM totals') || true
        if [[ $cents =~ ^[0-9]+$ ]]; then
            if [ -n "$before" ] && ((cents > before)); then break; fi
            before=$cents
        fi
        ((SECONDS < deadline)) || fail "the projector receives no orders from the checkout; its total is: $cents"
        sleep 1
    done
}

finish() {
    local code=$?
    if ((code != 0)) && [ -s "$kubeconfig" ]; then
        echo "The quickstart did not finish. Run it again to continue." >&2
        echo "To inspect the cluster: kind export kubeconfig --name $cluster && kubectl get pods,events -A" >&2
    fi
    rm -rf "$kubeconfig" "$partial"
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
mkdir -p $partial
if is_published; then
    step "4/7 Download the CLI, and build the image of a sample service"
    download_cli
else
    step "4/7 Compile Pyramid: about 20 minutes on two slow cores the first time"
    load_images
    build_cli
fi
load_projector
step "5/7 Install the operator and a Writer with three replicas"
install_pyramid
step "6/7 Start PostgreSQL, and deploy two services"
start_databases
deploy_services
step "7/7 Compare the totals in the two databases"
wait_for_orders
KUBECONFIG=$kubeconfig $examples/compare.sh "$timeout_seconds"

step "Pyramid is delivering records"
kind export kubeconfig --name "$cluster"
[ ! -x bin/pyramid ] || echo "To use the CLI: export PATH=\"$PWD/bin:\$PATH\""
echo "Continue at docs/start/kubernetes.md#check-the-result"
echo "To remove the cluster: kind delete cluster --name $cluster"
