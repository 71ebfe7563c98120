# The part of images.sh that replaces the images of the quickstart with programs of this machine,
# because the nodes cannot reach a registry.
# shellcheck shell=bash disable=SC2154

services=$checkout/docs/examples/two-services
recipes=$checkout/docs/examples/recipes
root=$context/base

# stand_in TARGET MANIFEST INPUT...: builds the manifest's image from what `prepare_TARGET` lays out.
# These images are large, so each is built again only if its inputs have changed.
stand_in() {
    local name inputs
    is_selected "$1" || return 0
    name=$(sed -n 's/^ *image: //p' "$2")
    inputs="$name $(cat "${@:3}" "$test_dockerfile" "$0" "${BASH_SOURCE[0]}" | cksum)"
    if [ ! -f "$archives/$1.tar" ] || ! grep -qsxF "$inputs" "$archives/$1.inputs"; then
        "prepare_$1"
        build_image "$test_dockerfile" "$1" "$name" /bin/sh
        echo "$inputs" >"$archives/$1.inputs"
    fi
}

# add_files FILE...: copies files to their own paths in the image, with their shared libraries.
add_files() {
    local file
    for file in "$@"; do
        echo "$file"
        libraries "$file"
    done | grep -v "^$root/" | sort -u | xargs cp --parents --dereference --target-directory "$root"
}

# add_commands PROGRAM...: copies programs, and puts them on the image's PATH.
add_commands() {
    local program
    mkdir -p "$root/bin"
    for program in "$@"; do
        add_files "$(realpath "$program")"
        [ -e "$root/bin/${program##*/}" ] || ln -s "$(realpath "$program")" "$root/bin/${program##*/}"
    done
}

prepare_seaweedfs() {
    strip --strip-all -o "$scratch/weed" "$checkout/.tools/weed"
    prepare_context "$scratch/weed" /bin/sh
}

# Prints the directory of the newest PostgreSQL.
postgresql_dir() {
    find /usr/lib/postgresql -mindepth 3 -maxdepth 3 -name postgres | sort -V | tail -n 1 | sed 's|/bin/postgres$||' | grep . ||
        { echo "PostgreSQL is missing (on Debian: apt-get install postgresql)" >&2 && return 1; }
}

prepare_postgres() {
    prepare_context
    add_commands /bin/{sh,chown,mkdir,sleep} /usr/bin/setpriv "$postgresql"/bin/{initdb,pg_ctl,pg_isready,postgres,psql}
    add_files "$postgresql"/lib/{dict_snowball,plpgsql}.so /usr/share/zoneinfo/UTC
    cp --parents --recursive "/usr/share/postgresql/${postgresql##*/}" "$root"
    # Debian links the dictionaries of other packages, which the image lacks.
    find "$root/usr/share/postgresql" -xtype l -delete
    printf '%s\n' root:x:0:0::/:/bin/sh postgres:x:999:999::/var/lib/postgresql:/bin/sh >"$root/etc/passwd"
    cp "$checkout/e2e/tools/cluster/postgres-entrypoint.sh" "$root"
}

prepare_projector() {
    local python library modules
    read -r python library < <(python3 -c 'import sys, sysconfig; print(sys._base_executable, sysconfig.get_path("stdlib"))')
    prepare_context
    add_commands "$python"
    ln -sf "$(realpath "$python")" "$root/bin/python"
    tar -cC / --exclude={__pycache__,config-*,ensurepip,idlelib,site-packages,test} "${library#/}" | tar -xC "$root"
    grep -E "$(sed -n "s/^RUN grep -E '\(.*\)' .*/\1/p" "$services/Dockerfile")" "$recipes/requirements.txt" |
        xargs python3 -m pip install --quiet --disable-pip-version-check --no-warn-conflicts \
            --root-user-action ignore --target "$root/packages"
    mapfile -t modules < <(find "$root" -name '*.cpython-*.so')
    add_files "${modules[@]}"
    cp "$recipes/projection.py" "$root"
    # Python may lie in a private home directory.
    chmod -R a+rX "$root"
}

stand_in seaweedfs "$checkout/docs/examples/evaluation-s3/s3.yaml" "$checkout/.tools/weed"
if is_selected postgres; then
    postgresql=$(postgresql_dir)
    stand_in postgres "$services/postgresql.yaml" "$postgresql/bin/postgres" "$checkout/e2e/tools/cluster/postgres-entrypoint.sh"
fi
stand_in projector "$services/projector.yaml" "$services/Dockerfile" "$recipes"/{projection.py,requirements.txt}
