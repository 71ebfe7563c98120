"""Turns the plain text of comments and descriptions into Markdown."""

import json
import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]

# The parts of a text that are not prose. Flags and URLs become code, because a renderer would
# otherwise turn them into dashes and links.
TOKEN = re.compile(
    r"""(?P<markdown>`[^`]*`|\[[^\]]+\]\([^)\s]+\))
      | (?P<literal>\{\w+:\ "[^"\s]+"\}|"[^"\s]+"|(?<![\w-])--[a-z][a-z0-9-]*|\b[a-z][a-z0-9]*://[^\s,;)]*[^\s,;).])
      | (?P<page>\bdocs/[\w/-]+\.md\b(\#[\w-]+)?)
      | (?P<special>[<*\\]|\b_)""",
    re.VERBOSE,
)


def inline(text):
    """Returns the text as one line of Markdown."""

    def replace(match):
        if match["page"]:
            return f"[{match['page']}]({match['page']})"
        if match["literal"]:
            return code(match["literal"].strip('"'))
        return match["markdown"] or "\\" + match["special"]

    return TOKEN.sub(replace, " ".join(text.split()))


def sentence(text):
    """Returns the text as one line of Markdown that ends with a full stop, unless it is empty."""
    text = inline(text)
    return text + "." if text and text[-1] not in ".:?" else text


def paragraphs(text):
    """Converts a text whose paragraphs are separated by empty lines. They may contain lists."""
    blocks = []
    for paragraph in text.strip().split("\n\n"):
        first, *items = re.split(r"^ *- ", paragraph, flags=re.MULTILINE)
        blocks += [inline(first), bullets(map(inline, items))]
    return "\n\n".join(filter(None, blocks))


def code(text):
    return f"`{text}`"


def value(data):
    """Returns a value as code that is valid YAML."""
    is_word = isinstance(data, str) and re.fullmatch(r"[A-Za-z][\w./-]*", data)
    return code(data if is_word else json.dumps(data))


def fence(language, text):
    return f"```{language}\n{text}\n```"


def bullets(items):
    """Returns a list whose items may have several blocks."""
    return "\n".join("- " + re.sub(r"\n(?=.)", "\n  ", item) for item in items)


def entry(name, traits, *sentences):
    """Returns the list item of a field or a flag. Empty traits and sentences are left out."""
    traits = ", ".join(filter(None, traits))
    text = " ".join(filter(None, sentences))
    return f"**`{name}`**" + (f" ({traits})" if traits else "") + (f": {text}" if text else "")


def link(label, heading):
    """Returns a link to a heading of the same page."""
    anchor = re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-")
    return f"[{label}](#{anchor})"


def alternatives(words):
    *others, last = words
    return f"{', '.join(others)} or {last}" if others else last


def title(text, source):
    return f"# {text}\n\n<!-- Generated from {source} by `make reference`. Do not edit. -->"
