"""Writes the generated pages in docs/reference, or checks that they are current.

The page of metrics is an exception: the tests of the three servers write and check it.
"""

import argparse
import difflib
import os
import re
import sys
from pathlib import Path

import chart
import commands
import conditions
import crds
import openapi
import protos
from markup import ROOT


def with_relative_links(text, page):
    """The generators link to files by their paths from the root of the checkout. Other links are already relative."""

    def relative(path):
        is_from_root = not path[0].startswith(".") and "/" in path[0]
        return os.path.relpath(ROOT / path[0], page.parent) if is_from_root else path[0]

    return re.sub(r"(?<=\]\()[\w./-]+(?=[#)])", relative, text)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("programs", type=Path, help="the directory with the built programs")
    parser.add_argument("--buf", type=Path, default=ROOT / ".tools/buf", help="the program buf")
    parser.add_argument("--check", action="store_true", help="change nothing, and fail if a page is out of date")
    args = parser.parse_args()

    # Each generator yields the Markdown blocks of its page.
    pages = {
        "docs/reference/chart.md": chart.page(),
        "docs/reference/cli.md": commands.page(args.programs),
        conditions.PAGE: conditions.page(),
        "docs/reference/crds.md": crds.page(),
        "docs/reference/grpc.md": protos.page(args.buf),
        "docs/reference/http.md": openapi.page(),
    }
    stale = []
    for name, blocks in pages.items():
        path = ROOT / name
        current = with_relative_links("\n\n".join(filter(None, blocks)) + "\n", path)
        if not args.check:
            path.write_text(current, encoding="utf-8")
        elif (written := path.read_text(encoding="utf-8")) != current:
            sys.stderr.writelines(difflib.unified_diff(written.splitlines(True), current.splitlines(True), name, name, n=0))
            stale.append(f"{name} is out of date; run `make reference`")
    if stale:
        sys.exit("\n".join(stale))


if __name__ == "__main__":
    main()
