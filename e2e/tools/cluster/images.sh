#!/usr/bin/env bash
# Builds images of finished programs, as archives. An image has the architecture of its program.
# Usage: images.sh PROGRAMS ARCHIVES [IMAGE...], with the input and output directories. Without names,
# it builds the images of all programs, and those that only tests use: pause, pyramid-probe, and the
# stand-ins seaweedfs, postgres and projector.
# Static release binaries get minimal images with a size limit, unless PROFILE names a Cargo profile
# other than dist. Debug binaries are stripped, and their images include the shared libraries of this
# machine.
# Requires Linux, and buildah or docker. pause needs a C compiler, seaweedfs `make tools`, postgres
# Debian's PostgreSQL, and projector python3 with pip.
set -euo pipefail
# The user of an image does not own its files.
umask 022
programs=$1
archives=$2
selected=${*:3}
checkout=$(cd "$(dirname "$0")/../../.." && pwd)

# Prints the size goal in bytes of an unpacked release image. Pulls are smaller, because registries
# compress layers.
size_max() {
    # The CLI contains a Writer and a pusher for `pyramid dev`.
    if [ "$1" = pyramid ]; then echo $((45 * 1000 * 1000)); else echo $((35 * 1000 * 1000)); fi
}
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
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
context=$scratch/context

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

# prepare_context PROGRAM...: lays out the context like the stage `programs` of the Dockerfile.
prepare_context() {
    local program shared
    rm -rf "$context"
    install -D --mode 644 "$authorities" "$context/base$authorities"
    for program in "$@"; do
        install "$program" "$context"
        mapfile -t shared < <(libraries "$program")
        if [ ${#shared[@]} -gt 0 ]; then
            cp --parents --dereference "${shared[@]}" "$context/base"
            strip --strip-all "$context/${program##*/}"
        fi
    done
}

# image DOCKERFILE TARGET NAME PROGRAM...: builds a target from these programs, as TARGET.tar.
image() {
    prepare_context "${@:4}"
    build_image "${@:1:4}"
}

# build_image DOCKERFILE TARGET NAME PROGRAM: builds a target from the context, for the platform of PROGRAM.
build_image() {
    local name=$3 archive=$archives/$2.tar platform options
    platform=$(platform "$4")
    options=(--quiet --file "$1" --target "$2" --tag "$name" --platform "$platform" --build-context "programs=$context")
    if command -v buildah >/dev/null; then
        buildah build --isolation chroot "${options[@]}" "$context" >/dev/null
        # buildah would append to an existing archive.
        rm -f "$archive.part"
        buildah push --quiet "$name" "docker-archive:$archive.part:$name"
        buildah rmi "$name" >/dev/null
    else
        docker build "${options[@]}" "$context" >/dev/null
        docker save --output "$archive.part" "$name"
        docker rmi "$name" >/dev/null
    fi
    mv "$archive.part" "$archive"
    echo "$archive: $name, $platform, $(($(stat --format %s "$archive") / 1000000)) MB"
}

for target in pyramid-operator pyramid-writer pyramid-pusher pyramid pyramid-orders; do
    is_selected "$target" || continue
    program=$programs/${target/pyramid-orders/orders}
    image "$checkout/Dockerfile" "$target" "localhost/$target:$version" "$program"
    size=$(stat --format %s "$archives/$target.tar")
    if [ -z "$(libraries "$program")" ] && [ "${PROFILE:-dist}" = dist ] && [ "$size" -ge "$(size_max "$target")" ]; then
        echo "warning: the image $target has $size bytes, the goal is less than $(size_max "$target")" >&2
    fi
done

test_dockerfile=$checkout/e2e/tools/cluster/Dockerfile
if is_selected pause; then
    cc -static -O2 -s -o "$scratch/pause" "$checkout/e2e/tools/cluster/pause.c"
    image "$test_dockerfile" pause localhost/pause:1 "$scratch/pause"
fi
if is_selected pyramid-probe; then
    image "$test_dockerfile" pyramid-probe "localhost/pyramid-probe:$version" "$programs/pyramid-probe"
fi

# shellcheck source=e2e/tools/cluster/stand-in-images.sh
. "$checkout/e2e/tools/cluster/stand-in-images.sh"
