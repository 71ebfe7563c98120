"""Makes pages describe a published version. `make release-docs` runs it.

Usage: switch_pages.py VERSION REGISTRY DOWNLOAD_URL PAGE...

It replaces the text between the comments "published: NAME" and "end". Until the first release, that
text says how to compile, so no page promises a download that does not exist.
"""

import re
import sys
from pathlib import Path

SECTION = re.compile(r"(<!-- published: ([a-z]+) -->\n).*?(<!-- end -->)", re.DOTALL)

# The blocks are not marked `sh`, because the tests run those in a checkout.
TEXTS = {
    "readme": """
With Docker, [kind](https://kind.sigs.k8s.io), `kubectl` and Helm, [the quickstart](docs/start/kubernetes.md) runs version {version} on a local cluster, and compiles nothing:

```bash
curl -fsSL {url}/pyramid-{version}-quickstart.tar.gz | tar -xz
cd pyramid-{version} && docs/start/quickstart.sh
```
""",
    "quickstart": """
Download version {version}, whose script compiles nothing. In a checkout of the repository, skip this step.

```bash
curl -fsSL {url}/pyramid-{version}-quickstart.tar.gz | tar -xz
cd pyramid-{version}
```
""",
    "images": """
The images and the chart are published, so you need not build them. Continue at [Install](#install) with:

```console
$ REGISTRY={registry} VERSION={version}
```
""",
    "cli": """
Download the archive for your system, which [the checksums]({url}/SHA256SUMS) list:

```console
$ system=$(uname -sm | tr 'A-Z ' 'a-z-' | sed 's/x86_64/amd64/; s/aarch64/arm64/')
$ curl -fsSLO {url}/pyramid-{version}-$system.tar.gz
$ tar -xzf pyramid-{version}-$system.tar.gz pyramid && sudo install pyramid /usr/local/bin
```
""",
}


def main():
    version, registry, url, *pages = sys.argv[1:]

    def published(section):
        text = TEXTS[section[2]].format(version=version, registry=registry, url=url)
        return f"{section[1]}{text}\n{section[3]}"

    for page in map(Path, pages):
        text, count = SECTION.subn(published, page.read_text("utf-8"))
        if not count:
            sys.exit(f"{page} has no section for the published version; restore its comments from Git")
        page.write_text(text, "utf-8")


if __name__ == "__main__":
    main()
