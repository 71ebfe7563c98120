#!/usr/bin/env python3
"""Builds the documentation site with mdBook, and checks links and anchors with lychee. Run `make docs`.

The pages are written for GitHub. mdBook gets a copy in which every link that leaves the site points
to the repository, and which contains only the pages and the files that they show.
"""

import argparse
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

HERE = Path(__file__).resolve().parent
DOCS = HERE.parent
ROOT = DOCS.parent
SUMMARY = DOCS / "SUMMARY.md"
# The examples and the pages for contributors are not part of the site, so links to them point to the repository.
REPOSITORY_DIRS = {DOCS / "decisions", DOCS / "examples", DOCS / "internals"}
# The linked files that are published with the pages.
ASSETS = re.compile(r"docs/(images/.+\.(svg|png)|openapi\.yaml)")

# Code blocks and code spans match first, so that their contents are not taken for links.
LINK = re.compile(
    r"^ *(?P<fence>```+)(?s:.*?)^ *(?P=fence)|(?P<ticks>`+).+?(?P=ticks)"
    r'|(?P<before>\]\(|\b(?:src|href)="|^\[[^]^]+\]: )(?P<path>[\w./-]+)(?=[#)"\s])',
    re.MULTILINE,
)
# A file under docs/, such as in an error message, and any other Markdown file that a source names.
DOCS_PATH = re.compile(r"(?<![\w.-])docs/[\w./-]+\.(?:md|png|svg|yaml)\b(?:#[\w-]+)?")
OTHER_PAGE = re.compile(r"(?<![\w./*$}-])(?!docs/)\w[\w/-]*\.md\b(?:#[\w-]+)?")
# A Rust constant that holds the path of a page, and a message that adds an anchor to such a constant.
PAGE_CONSTANT = re.compile(r'const (\w+): &str = "(docs/[\w/-]+\.md)";')
CONSTANT_WITH_ANCHOR = re.compile(r"\{(\w*GUIDE)\}(#[\w-]+)")
# The file names in these are invented, or do not start at the root of the repository.
UNCHECKED = (HERE / "book.toml", HERE / "build.py", ROOT / "e2e/tests/repo/unchanged.rs")


def source_files():
    """Returns the files of the repository, including new ones, but not what git ignores."""
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    names = subprocess.check_output(command, cwd=ROOT, text=True).split("\0")
    return sorted({ROOT / name for name in names if (ROOT / name).is_file()})


def write(path, text):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text, encoding="utf-8")
    return path


def all_pages_are_listed(pages):
    listed = {DOCS / link["path"] for link in LINK.finditer(SUMMARY.read_text("utf-8")) if link["path"]}
    missing = sorted(pages - listed)
    for page in missing:
        print(f"{page.relative_to(ROOT)} is not listed in docs/SUMMARY.md", file=sys.stderr)
    return not missing


def copy_page(page, pages, out, source_url):
    """Copies a page and its pictures, and changes its relative links to those of the site."""

    def site_link(link):
        if not link["path"]:
            return link[0]
        target = (page.parent / link["path"]).resolve()
        if not target.exists() or not target.is_relative_to(ROOT):
            return link[0]  # lychee reports it.
        if target / "README.md" in pages:
            target /= "README.md"
        name = target.relative_to(ROOT).as_posix()
        if target in pages:
            # mdBook renames a README, but not the links to it.
            target = target.with_name("index.md") if target.name == "README.md" else target
            return link["before"] + os.path.relpath(target, page.parent)
        if ASSETS.fullmatch(name):
            (out / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(target, out / name)
            return link[0]
        return f"{link['before']}{source_url}/{name}"

    write(out / page.relative_to(ROOT), LINK.sub(site_link, page.read_text("utf-8")))


def build_site(pages, out, source_url):
    for page in pages:
        copy_page(page, pages, out, source_url)
    shutil.copy(SUMMARY, out / "docs")
    for name in ("book.toml", "site.css", "site.js"):
        shutil.copy(HERE / name, out)
    # mdBook only warns about mistakes that hide text, such as a <placeholder> outside of backticks.
    result = subprocess.run(["mdbook", "build", out], env=os.environ | {"MDBOOK_LOG": "warn"}, stderr=subprocess.PIPE, text=True)
    print(result.stderr, end="", file=sys.stderr)
    return result.returncode == 0 and not result.stderr


def resolve_constant(name: str, user: Path, constants: list[tuple[Path, str, str]]) -> str:
    """Returns the value of the constant with this name that is defined closest to the file that uses it."""
    candidates = [(len(os.path.commonpath([file, user])), page) for file, defined, page in constants if defined == name]
    return max(candidates)[1]


def write_mentions(files, out):
    """Writes the pages that each file names as a list of links, which lychee can check."""
    runbooks = re.search(r"(?m)^ +runbooks: (.+)", (ROOT / "helm/pyramid/values.yaml").read_text("utf-8"))[1]
    sources = {file: file.read_text("utf-8") for file in files if file.suffix == ".rs"}
    constants = [(file, *found) for file, text in sources.items() for found in PAGE_CONSTANT.findall(text)]
    for file in files:
        text = file.read_text("utf-8", errors="replace").replace("{{ $runbooks }}", runbooks)
        names = DOCS_PATH.findall(text)
        if file in sources:
            names += [resolve_constant(name, file, constants) + anchor for name, anchor in CONSTANT_WITH_ANCHOR.findall(text)]
        if file.suffix != ".md":
            names += OTHER_PAGE.findall(text)
        if names and file not in UNCHECKED:
            links = "".join(f"- <{ROOT.as_uri()}/{name}>\n" for name in sorted(set(names)))
            yield write(out / f"{file.relative_to(ROOT)}.md", links)


def links_are_valid(title, files, *options):
    print(f"Checking {title}", flush=True)
    command = ["lychee", "--offline", "--include-fragments", "--no-progress", *options, *files]
    return subprocess.run(command, cwd=ROOT).returncode == 0


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("out", type=Path, help="the working directory; the site is written to OUT/site")
    parser.add_argument("--source-url", default=ROOT.as_uri(), help="the URL of the source files (default: this checkout)")
    args = parser.parse_args()
    out = args.out.resolve()
    for name in ("docs", "mentions", "site"):
        shutil.rmtree(out / name, ignore_errors=True)

    files = source_files()
    markdown = [file for file in files if file.suffix == ".md"]
    pages = {file for file in markdown if file.is_relative_to(DOCS) and REPOSITORY_DIRS.isdisjoint(file.parents)} - {SUMMARY}
    results = [
        all_pages_are_listed(pages),
        links_are_valid("the Markdown files, as GitHub shows them", markdown),
        links_are_valid("the pages that messages, alerts and comments name", write_mentions(files, out / "mentions")),
        # The links of the error page start at the root of the server.
        build_site(pages, out, args.source_url)
        and links_are_valid("the site", [file for file in out.glob("site/**/*.html") if file.name != "404.html"]),
    ]
    if not all(results):
        sys.exit("the documentation has errors; see above")
    print(f"Open {(out / 'site/index.html').as_uri()}")


if __name__ == "__main__":
    main()
