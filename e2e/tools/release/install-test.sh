#!/usr/bin/env bash
# Releases programs to a registry on loopback, and installs from it on a new local cluster whose nodes
# have none of Pyramid's images. The bucket is that of the evaluation manifest.
# Usage: install-test.sh PROGRAMS ARCH LAUNCHER, from the root of the checkout. LAUNCHER is the program
# pyramid-cluster, which is not released. `make release-test` runs it.
set -euo pipefail
programs=$1
arch=$2
launcher=$3
address=127.0.0.1:${REGISTRY_PORT:-5071}
registry=$address/pyramid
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
    PREBUILT="$programs" OUT="$dir/out"
(cd "$dir/out/files" && sha256sum --check SHA256SUMS)

step "Check that the digests to be signed are those of the tags"
version=$(sed -n 's/^version: //p' helm/pyramid/Chart.yaml)
for name in pyramid-operator pyramid-writer pyramid-pusher pyramid pyramid-orders charts/pyramid; do
    digest=$(curl --silent --show-error --fail "http://$address/v2/pyramid/$name/manifests/$version" \
        --header 'Accept: application/vnd.docker.distribution.manifest.list.v2+json' \
        --header 'Accept: application/vnd.oci.image.manifest.v1+json' | sha256sum)
    grep -xF "${digest%% *}  $registry/$name" "$dir/out/files/DIGESTS" || fail "DIGESTS lacks the digest of $name"
done

step "Start the cluster"
e2e/tools/cluster/images.sh "$programs" "$dir/preloaded" pause seaweedfs
exports=$(PYRAMID_IMAGES=$dir/preloaded "$launcher" up --state "$dir/cluster")
eval "$exports"
running=yes
# A node has no route to this host, so each gets a server on its own loopback. containerd accepts plain
# HTTP there. The record of a unit starts with its process id.
for node in $(kubectl get nodes --output jsonpath='{.items[*].metadata.name}'); do
    read -r pid _ <"$dir/cluster/units/$node"
    start_registry nsenter --target "$pid" --net
done

step "Start the S3 server"
kubectl apply -f docs/examples/evaluation-s3/s3.yaml
kubectl rollout status --namespace pyramid-s3 statefulset/s3 --timeout=300s

step "Install the chart without any image value"
kubectl create namespace pyramid-system
kubectl --namespace pyramid-system create secret generic bucket \
    --from-literal=accessKeyId=pyramid --from-literal=secretAccessKey=pyramid-secret
helm install pyramid "oci://$registry/charts/pyramid" --plain-http --namespace pyramid-system --wait --timeout 600s \
    --set defaultWriter.spec.objectStore.bucket=pyramid \
    --set defaultWriter.spec.objectStore.endpoint=http://s3.pyramid-s3.svc:8333 \
    --set defaultWriter.spec.objectStore.credentialsSecretRef.name=bucket

step "Append two records and read them"
kubectl create namespace shop
apply() {
    sed "s|image: localhost/|image: $registry/|" "docs/examples/kubernetes/$1.yaml" | kubectl apply --namespace shop -f -
}
apply stream
apply subscription
kubectl wait --namespace shop --for=condition=Ready pstr/orders psub/orders-projector --timeout=300s
apply consumer
apply job
kubectl wait --namespace shop --for=condition=Complete job/orders-append --timeout=300s
kubectl rollout status --namespace shop deployment/orders-projector --timeout=300s
deadline=$((SECONDS + 120))
until
    records=$(kubectl exec --namespace shop deployment/orders-projector --container orders -- \
        /orders --database /data/orders.db --print)
    [ "$records" = $'tea\ncoffee' ]
do
    ((SECONDS < deadline)) || fail "the consumer has \"$records\" instead of tea and coffee"
    sleep 1
done
echo "$records"

step "Check that the nodes pulled every image"
for image in pyramid-operator pyramid-writer pyramid-pusher pyramid pyramid-orders; do
    grep -q "\"GET /v2/pyramid/$image/blobs/.* 200 .*containerd" "$dir/registry.log" || fail "no node pulled $image"
    echo "containerd pulled $registry/$image"
done
