"""Lists the promised names that have no schema, as lines of the form `SUBJECT: NAME NAME`.

Most come from the reference pages, so that no program has to be built. `make test` checks that the
generated pages are current. Hidden commands and flags are not on them, and so are not promised.
"""

import re
import sys

# docs/reference/compatibility.md does not promise these.
UNPROMISED_COMMAND = "pyramid bench"
PREVIEW = re.compile("kafka", re.IGNORECASE)
UNPROMISED_ANNOTATIONS = {
    "pyramid.dev/cluster-id",
    "pyramid.dev/member-epoch",
    "pyramid.dev/injected-by",
    "pyramid.dev/root-state",
}

SOURCES = {
    "commands": "docs/reference/cli.md",
    "metrics": "docs/reference/metrics.md",
    "annotations": "docs/reference/annotations.md",
    "alerts": "helm/pyramid/templates/prometheusrule.yaml",
    "conditions": "crds/src/condition.rs",
}


def read(root):
    lines = []
    for find in (commands, metrics, annotations, alerts, conditions):
        source = SOURCES[find.__name__]
        found = dict(find((root / source).read_text("utf-8")))
        if not found:
            sys.exit(f"no names found in {source}; if its format has changed, update e2e/tools/compatibility/names.py")
        for subject, names in found.items():
            if not PREVIEW.search(subject):
                promised = {name for name in names if not PREVIEW.search(name)}
                lines.append(" ".join([f"{subject}:", *sorted(promised)]) + "\n")
    return "".join(sorted(lines)).encode()


def changes(old, new):
    current = parse(new)
    for subject, names in parse(old).items():
        if subject not in current:
            yield f"{subject}: removed"
        else:
            yield from (f"{subject}: {name} removed" for name in names - current[subject])


def parse(content):
    lines = (line.split(":", 1) for line in content.decode().splitlines())
    return {subject: set(names.split()) for subject, names in lines}


def sections(page):
    """Returns the text below each heading of the second or third level."""
    parts = re.split(r"(?m)^###? (.+)\n", page)
    return dict(zip(parts[1::2], parts[2::2]))


def commands(page):
    texts = sections(page)
    for heading, text in texts.items():
        command = heading.strip("`")
        if command == heading or f"{command} ".startswith(f"{UNPROMISED_COMMAND} "):
            continue
        # The page lists the options that commands share only once.
        shared = [texts[group] for group in re.findall(r"\[(\w+ options)\]\(#", text)]
        shared += [texts["`pyramid`"]] if command.startswith("pyramid ") else []
        aliases = re.findall(r"(?m)^- \[`.*\[alias(?:es)?: (.+?)\]", text)
        hidden = re.findall(r"--[\w-]+", "".join(re.findall(r"(?m)^The command also .*, but does not use (.*)", text)))
        yield f"command {command}", [*options("".join([text, *shared]), hidden), *", ".join(aliases).replace(",", "").split()]


def options(text, hidden):
    """Yields each visible flag, its other spellings, its environment variable and its possible values."""
    for usage, rest in re.findall(r"(?m)^- \*\*`(.+?)`\*\*(.*(?:\n  .*)*)", text):
        flags = re.findall(r"(?<![\w-])--?\w[\w-]*", usage)
        if any(it in hidden for it in flags):
            continue
        yield from flags
        for aliases in re.findall(r"Alias(?:es)?: `(.+?)`", rest):
            yield from aliases.split(", ")
        yield from re.findall(r"Environment variable: `(\w+)`", rest)
        values = re.findall(r"(?m)^  - `(\S+)`", rest)
        values += re.findall(r"`(\S+)`", "".join(re.findall(r"Must be ((?:`\S+`(?:, | or )?)+)\.", rest)))
        # The name of an argument is only a placeholder.
        yield from (f"{flags[-1] if flags else 'argument'}={value}" for value in values)


def metrics(page):
    for heading, text in sections(page).items():
        if entry := re.match(r"\n.* Type: (\w+)\.(?: Labels: (.*)\.)? Stable\.\n", text):
            labels = re.findall(r"`(\w+)`", entry[2] or "")
            yield f"metric {heading.strip('`')}", [f"type={entry[1]}", *(f"label={it}" for it in labels)]


def annotations(page):
    for kind, first, rest in re.findall(r"(?m)^\| (?:(annotation|label) )?`(pyramid\.dev/[\w-]+)([^|]*)", page):
        # In a list such as `pusher-cpu-request`, `-cpu-limit`, the others share the first word.
        for name in [first, *(first.split("-")[0] + it for it in re.findall(r"`(-[\w-]+)`", rest))]:
            if name not in UNPROMISED_ANNOTATIONS:
                yield f"{kind or 'annotation'} {name}", []


def alerts(template):
    for name in re.findall(r"- alert: (\w+)", template):
        yield f"alert {name}", []


def conditions(source):
    for module, kind in (("types", "condition"), ("reasons", "reason")):
        body = re.search(rf"(?s)pub mod {module} {{\n(.*?)\n}}\n", source)[1]
        for name in re.findall(r'&str =\s+"(\w+)";', body):
            yield f"{kind} {name}", []
