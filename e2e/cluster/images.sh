#!/usr/bin/env bash
# Builds the images of all programs and the pause image, and writes them as archives.
# Usage: images.sh PROGRAMS ARCHIVES, the input and output directories.
# Static release binaries get minimal images with a size limit. Debug binaries are stripped, and
# their images include the shared libraries of this machine.
# Requires buildah or docker, and a C compiler.
set -euo pipefail
programs=$1
archives=$2
checkout=$(cd "$(dirname "$0")/../.." && pwd)

# The size limit in bytes of an unpacked release image. Pulls are smaller, because registries
# compress layers.
size_max=$((35 * 1000 * 1000))
authorities=/etc/ssl/certs/ca-certificates.crt
version=$(sed -n 's/^version = "\(.*\)"$/\1/p' "$checkout/Cargo.toml" | head -1)

if ! command -v buildah >/dev/null && ! command -v docker >/dev/null; then
    echo "images need buildah or docker (on Debian: apt-get install buildah)" >&2
    exit 1
fi
if [ ! -f "$authorities" ]; then
    echo "$authorities is missing (on Debian: apt-get install ca-certificates)" >&2
    exit 1
fi

mkdir -p "$archives"
context=$(mktemp -d)
trap 'rm -rf "$context"' EXIT

# libraries PROGRAM: prints the shared libraries of a program, or nothing if it is static.
libraries() {
    ldd "$1" 2>/dev/null | grep -o '/[^ ]*' || true
}

# image NAME:TAG CONTAINERFILE: builds an image from the files in the context.
image() {
    local name=localhost/$1 archive=$archives/${1%%:*}.tar
    if command -v buildah >/dev/null; then
        buildah build --quiet --isolation chroot --file "$2" --tag "$name" "$context" >/dev/null
        # buildah would append to an existing archive.
        rm -f "$archive.part"
        buildah push --quiet "$name" "docker-archive:$archive.part:$name"
        buildah rmi "$name" >/dev/null
    else
        docker build --quiet --file "$2" --tag "$name" "$context" >/dev/null
        docker save --output "$archive.part" "$name"
    fi
    local size
    size=$(stat --format %s "$archive.part")
    if [ "$published" = yes ] && [ "$size" -ge "$size_max" ]; then
        echo "$archive has $size bytes, the limit is $size_max" >&2
        exit 1
    fi
    mv "$archive.part" "$archive"
    echo "$archive: $name, $((size / 1000000)) MB"
}

published=yes
cc -static -O2 -s -o "$context/pause" "$checkout/e2e/cluster/pause/pause.c"
image pause:1 "$checkout/e2e/cluster/pause/Containerfile"
rm "$context/pause"

cp "$authorities" "$context"
while read -r image program dir; do
    containerfile=$checkout/$dir/Containerfile
    mapfile -t shared < <(libraries "$programs/$program")
    if [ ${#shared[@]} -gt 0 ]; then
        published=no
        mkdir -p "$context/libraries"
        cp --parents --dereference "${shared[@]}" "$context/libraries"
        strip --strip-debug -o "$context/$program" "$programs/$program"
        sed '/^FROM /a COPY libraries /' "$containerfile" >"$context/Containerfile"
        containerfile=$context/Containerfile
    else
        cp "$programs/$program" "$context"
    fi
    image "$image:$version" "$containerfile"
    rm "$context/$program"
done <<'IMAGES'
pyramid-operator pyramid-operator operator
pyramid-writer pyramid-writer dataplane/writer
pyramid-pusher pyramid-pusher sidecar
pyramid pyramid dataplane/cli
pyramid-orders orders docs/examples/orders
pyramid-probe pyramid-probe e2e/cluster/probe
IMAGES
