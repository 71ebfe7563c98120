#!/usr/bin/env bash
# Releases programs as a candidate to a registry on loopback, and runs the candidate's quickstart on a new
# local cluster whose nodes have none of Pyramid's images.
# Usage: install-test.sh PROGRAMS ARCH LAUNCHER, from the root of the checkout. LAUNCHER is the program
# pyramid-cluster, which is not released. `make release-test` runs it.
set -euo pipefail
programs=$1
arch=$2
launcher=$3
address=127.0.0.1:${REGISTRY_PORT:-5071}
registry=$address/pyramid
version=$(sed -n 's/^version: //p' helm/pyramid/Chart.yaml)-rc.1
unset HTTPS_PROXY HTTP_PROXY https_proxy http_proxy

dir=$(mktemp -d)
servers=()
finish() {
    local code=$?
    if [ "$code" != 0 ] && [ -n "${running:-}" ]; then
        kubectl get pods,pyramid,events --all-namespaces --request-timeout=10s >&2 || true
        kubectl logs --namespace pyramid-system default-writer-0 --tail=20 --request-timeout=10s >&2 || true
    fi
    kill "${servers[@]}" 2>/dev/null || true
    "$launcher" down --state "$dir/cluster"
    rm -rf "$dir"
    exit "$code"
}
trap finish EXIT
trap 'exit 130' INT TERM
export HELM_CACHE_HOME=$dir/helm HELM_CONFIG_HOME=$dir/helm KUBECACHEDIR=$dir/kubectl

step() { printf '\n== %s (%d s)\n' "$1" "$SECONDS"; }
fail() { echo "$*" >&2 && exit 1; }

# start_registry [COMMAND...]: starts a server for the shared storage, optionally through a command.
start_registry() {
    "$@" docker-registry serve "$dir/registry.yaml" >>"$dir/registry.log" 2>&1 &
    servers+=($!)
    "$@" curl --silent --fail --retry 60 --retry-delay 1 --retry-connrefused --output /dev/null "http://$address/v2/"
    kill -0 $! || fail "the registry did not start on $address; choose another port with REGISTRY_PORT"
}

step "Release to $registry"
cat >"$dir/registry.yaml" <<END
version: 0.1
storage: {filesystem: {rootdirectory: "$dir/registry"}}
http: {addr: "$address"}
END
start_registry
"${MAKE:-make}" --no-print-directory release REGISTRY="$registry" PLAIN_HTTP=1 ARCHS="$arch" \
    PREBUILT="$programs" OUT="$dir/out" TAG="v$version" DOWNLOAD_URL="file://$dir/out/files"
(cd "$dir/out/files" && sha256sum --check SHA256SUMS)

step "Check that the digests to be signed are those of the tags, and that there is no other tag"
for name in pyramid-operator pyramid-writer pyramid-pusher pyramid pyramid-orders charts/pyramid; do
    digest=$(curl --silent --show-error --fail "http://$address/v2/pyramid/$name/manifests/$version" \
        --header 'Accept: application/vnd.docker.distribution.manifest.list.v2+json' \
        --header 'Accept: application/vnd.oci.image.manifest.v1+json' | sha256sum)
    grep -xF "${digest%% *}  $registry/$name" "$dir/out/files/DIGESTS" || fail "DIGESTS lacks the digest of $name"
    tags=$(curl --silent --show-error --fail "http://$address/v2/pyramid/$name/tags/list")
    [[ $tags == *"\"tags\":[\"$version\"]"* ]] || fail "expected only the tag $version: $tags"
done

step "Start the cluster"
e2e/tools/cluster/images.sh "$programs" "$dir/preloaded" pause seaweedfs postgres projector
exports=$(PYRAMID_IMAGES=$dir/preloaded "$launcher" up --state "$dir/cluster")
eval "$exports"
running=yes
# A node has no route to this host, so each gets a server on its own loopback. containerd accepts plain
# HTTP there. The record of a unit starts with its process id.
for node in $(kubectl get nodes --output jsonpath='{.items[*].metadata.name}'); do
    read -r pid _ <"$dir/cluster/units/$node"
    start_registry nsenter --target "$pid" --net
done

step "Run the quickstart of the release, with stand-ins for Docker and kind that cannot build Pyramid"
tar -xzf "$dir/out/files/pyramid-$version-quickstart.tar.gz" -C "$dir"
PATH=$PWD/e2e/tools/cluster/kind-stand-ins:$PATH "$dir/pyramid-$version/docs/start/quickstart.sh"
XDG_CACHE_HOME=$dir/cache "$dir/pyramid-$version/bin/pyramid" sub status --namespace shop

step "Run the sample application of the release"
kubectl create namespace sample
kubectl apply --namespace sample -f "$dir/pyramid-$version/docs/examples/kubernetes/"
kubectl rollout status --namespace sample deployment/orders-projector --timeout=600s
kubectl wait --namespace sample --for=condition=Complete job/orders-append --timeout=600s

step "Check that the nodes pulled every image"
for image in pyramid-operator pyramid-writer pyramid-pusher pyramid pyramid-orders; do
    grep -q "\"GET /v2/pyramid/$image/blobs/.* 200 .*containerd" "$dir/registry.log" || fail "no node pulled $image"
    echo "containerd pulled $registry/$image"
done
