#!/usr/bin/env bash
# Runs the demo with arm64 programs under qemu. It needs neither root nor binfmt_misc.
# Usage: qemu-demo.sh PROGRAMS, the directory of the programs.
set -euo pipefail
programs=$(cd "$1" && pwd)
wrappers=$(mktemp -d)
trap 'rm -rf "$wrappers"' EXIT

# With exec, the signals of the demo reach the program.
for program in pyramid orders; do
    printf '#!/usr/bin/env bash\nexec qemu-aarch64 %q "$@"\n' "$programs/$program" >"$wrappers/$program"
    chmod +x "$wrappers/$program"
done
PROGRAMS=$wrappers "$(dirname "$0")/../../../docs/examples/orders/demo.sh"
