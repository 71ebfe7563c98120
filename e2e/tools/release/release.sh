#!/usr/bin/env bash
# The steps of a release. The targets in release.mk run them from the root of the checkout, and set
# OUT, REGISTRY and PLAIN_HTTP. The step `cli` also runs on macOS, with bash 3 and BSD tools.
set -euo pipefail

version=$(sed -n 's/^version = "\(.*\)"$/\1/p' Cargo.toml | head -1)
files=$OUT/files
chart=$files/pyramid-$version.tgz
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT

fail() {
    echo "$*" >&2
    exit 1
}

# Without a dot or a port in its first part, a container runtime would look on Docker Hub.
check_registry() {
    local pattern='^([A-Za-z0-9-]+(\.[A-Za-z0-9-]+)+(:[0-9]+)?|[A-Za-z0-9-]+:[0-9]+)(/[a-z0-9._-]+)*$'
    [[ $REGISTRY =~ $pattern ]] ||
        fail "invalid registry \"$REGISTRY\"; set REGISTRY to a host and an optional lower-case path," \
            "such as registry.example.com/pyramid"
}

# check [TAG]
check() {
    local field found
    check_registry
    for field in version appVersion; do
        found=$(sed -n "s/^$field: //p" helm/pyramid/Chart.yaml)
        [ "$found" = "$version" ] ||
            fail "the chart has $field $found, but Cargo.toml has $version; correct helm/pyramid/Chart.yaml"
    done
    [ "${1:-v$version}" = "v$version" ] ||
        fail "the tag is $1, but Cargo.toml and the chart have $version; tag v$version or change the version"
    echo "version $version, registry $REGISTRY"
}

# cli PROGRAMS SYSTEM
cli() {
    mkdir -p "$files"
    cp "$1/pyramid" LICENSE "$scratch"
    tar -czf "$files/pyramid-$version-$2.tar.gz" -C "$scratch" pyramid LICENSE
}

chart() {
    check_registry
    cp -R helm/pyramid "$scratch"
    sed -i "s|^  registry: localhost\$|  registry: $REGISTRY|" "$scratch/pyramid/values.yaml"
    .tools/helm package "$scratch/pyramid" --destination "$files"
    check_chart
}

check_chart() {
    [ -f "$chart" ] || fail "$chart is missing; run \`make release-files\`"
    .tools/helm show values "$chart" >"$scratch/values"
    grep -qxF "  registry: $REGISTRY" "$scratch/values" ||
        fail "$chart does not default to $REGISTRY; run \`make release-files REGISTRY=$REGISTRY\`"
}

# The file is for users who apply the CRDs without Helm.
crds() {
    mkdir -p "$files"
    .tools/helm show crds helm/pyramid >"$files/pyramid-$version-crds.yaml"
}

# sbom SYFT. A stripped Rust program does not name its crates, so the source is the lock file.
sbom() {
    cp Cargo.lock "$scratch"
    SYFT_CHECK_FOR_APP_UPDATE=false SYFT_FILE_METADATA_SELECTION=none "$1" scan "dir:$scratch" --quiet \
        --source-name pyramid --source-version "$version" \
        --output "cyclonedx-json=$files/pyramid-$version.cdx.json"
}

checksums() {
    cd "$files"
    sha256sum pyramid-* | tee SHA256SUMS
}

# record_digest NAME DIGEST. The list has the format of sha256sum, in which the workflow signs it.
record_digest() {
    [[ $2 =~ ^sha256:[0-9a-f]{64}$ ]] || fail "the push of $1 reported \"$2\" instead of a digest; push again"
    echo "${2#sha256:}  $REGISTRY/$1" >>"$scratch/DIGESTS"
}

# push ARCHS IMAGES. The chart is last, so that it never names an image that is missing.
push() {
    local image arch archive verify=true plain=false
    [ -z "$PLAIN_HTTP" ] || verify=false plain=true
    check_registry
    check_chart
    for image in $2; do
        for arch in $1; do
            archive=$OUT/images/$arch/$image.tar
            [ -f "$archive" ] || fail "$archive is missing; run \`make release-linux ARCH=$arch\`"
        done
    done
    # A private store keeps the lists of an earlier run out of this one.
    local buildah=(buildah --root "$scratch/root" --runroot "$scratch/run" --storage-driver vfs)
    for image in $2; do
        "${buildah[@]}" manifest create "$image" >/dev/null
        for arch in $1; do
            "${buildah[@]}" manifest add "$image" "docker-archive:$OUT/images/$arch/$image.tar" >/dev/null
            [[ $("${buildah[@]}" manifest inspect "$image") == *"\"architecture\": \"$arch\""* ]] ||
                fail "$OUT/images/$arch/$image.tar is not for $arch; with PREBUILT, build one architecture at a time"
        done
        "${buildah[@]}" manifest push --quiet --all --format v2s2 --tls-verify="$verify" \
            --digestfile "$scratch/digest" "$image" "docker://$REGISTRY/$image:$version"
        echo "pushed $REGISTRY/$image:$version@$(cat "$scratch/digest") for $1"
        record_digest "$image" "$(cat "$scratch/digest")"
    done
    # The image of the CLI has the same name as the chart, so the chart has its own path.
    .tools/helm push --plain-http="$plain" "$chart" "oci://$REGISTRY/charts" 2>&1 | tee "$scratch/pushed"
    record_digest charts/pyramid "$(sed -n 's/^Digest: //p' "$scratch/pushed")"
    mv "$scratch/DIGESTS" "$files"
}

case ${1:-} in
check | cli | chart | crds | sbom | checksums | push) "$@" ;;
*) fail "usage: release.sh check|cli|chart|crds|sbom|checksums|push [ARGUMENT...]" ;;
esac
