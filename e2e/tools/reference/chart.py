"""Generates the reference of the chart from values.yaml and its schema.

The description of a value is the comment above its key. A mapping without comments inside is one value.
"""

import itertools
import json
import sys

import yaml

from markup import ROOT, bullets, entry, sentence, title, value
from schema import limits, type_name

CHART = ROOT / "helm/pyramid"

INTRODUCTION = """\
This page lists every value of the Helm chart.
The chart rejects unknown values. To [install Pyramid](docs/guides/install.md), you only need to name a bucket:

```yaml
defaultWriter:
  spec:
    objectStore:
      bucket: my-events
```

`defaultWriter.spec` takes the fields of a [Writer's spec](docs/reference/crds.md#writer-spec)."""


def page():
    text = (CHART / "values.yaml").read_text(encoding="utf-8")
    comments = dict(read_comments(yaml.compose(text), text.splitlines()))
    values, schema = yaml.safe_load(text), json.loads((CHART / "values.schema.json").read_bytes())
    groups = [key for key in values if is_group(comments, (key,))]

    yield title("Helm chart values", "helm/pyramid/values.yaml and values.schema.json")
    yield INTRODUCTION
    yield "## General"
    yield bullets(entries(comments, (), {key: it for key, it in values.items() if key not in groups}, schema))
    for key in groups:
        yield f"## `{key}`"
        yield sentence(comments[(key,)])
        yield bullets(entries(comments, (key,), values[key], schema["properties"][key]))


def read_comments(mapping, lines, parent=()):
    """Yields the path of each key, with the comment above it."""
    for key, node in mapping.value:
        path = (*parent, key.value)
        above = (line.strip() for line in reversed(lines[: key.start_mark.line]))
        comment = [line[1:] for line in itertools.takewhile(lambda line: line.startswith("#"), above)]
        yield path, " ".join(reversed(comment))
        if isinstance(node, yaml.MappingNode):
            yield from read_comments(node, lines, path)


def is_group(comments, path):
    return any(comment and other != path and other[: len(path)] == path for other, comment in comments.items())


def entries(comments, parent, values, schema):
    for key, default in values.items():
        path, field = (*parent, key), schema["properties"][key]
        name = ".".join(path)
        if is_group(comments, path):
            if comments[path]:
                yield entry(name, [], sentence(comments[path]))
            yield from entries(comments, path, default, field)
        elif comments[path]:
            yield entry(name, [type_name(field)], sentence(comments[path]), f"Default: {value(default)}.", *limits(field))
        else:
            sys.exit(f"{name} has no comment in helm/pyramid/values.yaml")
