#!/usr/bin/env bash
# Builds images and writes them as archives. An image has the architecture of its program.
# Usage: images.sh PROGRAMS ARCHIVES [IMAGE...], with the input and output directories. Without names,
# it builds the images of all programs, and the two that only tests use: pause and pyramid-probe.
# Static release binaries get minimal images with a size limit, unless PROFILE names a Cargo profile
# other than dist. Debug binaries are stripped, and their images include the shared libraries of this
# machine.
# Requires buildah or docker, and a C compiler for the pause image.
set -euo pipefail
programs=$1
archives=$2
selected=${*:3}
checkout=$(cd "$(dirname "$0")/../.." && pwd)

# The size goal in bytes of an unpacked release image. Pulls are smaller, because registries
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

# platform PROGRAM: prints the platform that the ELF header of a program names.
platform() {
    case $(od --address-radix n --format x1 --skip-bytes 18 --read-bytes 2 "$1") in
    " 3e 00") echo linux/amd64 ;;
    " b7 00") echo linux/arm64 ;;
    *) echo "$1 is not a Linux program for amd64 or arm64; build it with \`make programs\`" >&2 && return 1 ;;
    esac
}

is_selected() {
    [[ -z $selected || " $selected " == *" $1 "* ]]
}

# image NAME:TAG CONTAINERFILE PROGRAM: builds an image from the files in the context.
image() {
    local name=localhost/$1 archive=$archives/${1%%:*}.tar platform
    platform=$(platform "$context/$3")
    if command -v buildah >/dev/null; then
        buildah build --quiet --isolation chroot --platform "$platform" --file "$2" --tag "$name" \
            "$context" >/dev/null
        # buildah would append to an existing archive.
        rm -f "$archive.part"
        buildah push --quiet "$name" "docker-archive:$archive.part:$name"
        buildah rmi "$name" >/dev/null
    else
        docker build --quiet --platform "$platform" --file "$2" --tag "$name" "$context" >/dev/null
        docker save --output "$archive.part" "$name"
    fi
    local size
    size=$(stat --format %s "$archive.part")
    if [ "$published" = yes ] && [ "${PROFILE:-dist}" = dist ] && [ "$size" -ge "$size_max" ]; then
        echo "warning: $archive has $size bytes, the goal is less than $size_max" >&2
    fi
    mv "$archive.part" "$archive"
    echo "$archive: $name, $platform, $((size / 1000000)) MB"
}

published=yes
if is_selected pause; then
    cc -static -O2 -s -o "$context/pause" "$checkout/e2e/cluster/pause/pause.c"
    image pause:1 "$checkout/e2e/cluster/pause/Containerfile" pause
    rm "$context/pause"
fi

cp "$authorities" "$context"
while read -r image program dir; do
    is_selected "$image" || continue
    containerfile=$checkout/$dir/Containerfile
    mapfile -t shared < <(libraries "$programs/$program")
    if [ ${#shared[@]} -gt 0 ]; then
        published=no
        mkdir -p "$context/libraries"
        cp --parents --dereference "${shared[@]}" "$context/libraries"
        strip --strip-all -o "$context/$program" "$programs/$program"
        sed '/^FROM /a COPY libraries /' "$containerfile" >"$context/Containerfile"
        containerfile=$context/Containerfile
    else
        cp "$programs/$program" "$context"
    fi
    image "$image:$version" "$containerfile" "$program"
    rm "$context/$program"
done <<'IMAGES'
pyramid-operator pyramid-operator operator
pyramid-writer pyramid-writer dataplane/writer
pyramid-pusher pyramid-pusher sidecar
pyramid pyramid dataplane/cli
pyramid-orders orders docs/examples/orders
pyramid-probe pyramid-probe e2e/cluster/probe
IMAGES
