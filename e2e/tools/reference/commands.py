"""Generates the reference of the CLI and the servers from their `--help`."""

import re
import subprocess
import textwrap
from dataclasses import dataclass

from markup import alternatives, bullets, code, entry, fence, inline, link, sentence, title

# The operator is left out, because only the chart starts it.
SERVERS = ("pyramid-writer", "pyramid-pusher")
# The groups of options that many commands of the CLI have. They are listed once.
SHARED_GROUPS = ("Connection options", "Kubernetes options")
# The title and the indented body of a section that clap prints.
SECTION = re.compile(r"\n*(Commands|Arguments|Options|[A-Z][\w ,]* options):\n((?: .*\n|\n)*)")

INTRODUCTION = """\
This page has the `--help` of every command of [`pyramid`](#pyramid), and the flags of
[`pyramid-writer`](#pyramid-writer) and [`pyramid-pusher`](#pyramid-pusher).
A flag takes precedence over its environment variable.
On Kubernetes, the servers get their flags from the [custom resources](docs/reference/crds.md) and the [chart's values](docs/reference/chart.md).

See also [how to use the CLI](docs/reference/cli-usage.md), [how to write durations and sizes](docs/reference/cli-usage.md#durations-and-sizes), and the [exit codes](docs/reference/errors.md#exit-codes)."""


@dataclass
class Command:
    words: tuple[str, ...]
    about: str
    usage: str
    # The summary of each subcommand, by name.
    subcommands: dict[str, str]
    # The list items of the arguments and options, by the title of their group.
    groups: dict[str, list[str]]
    # The examples and notes after the options.
    epilogue: str


def page(programs):
    root, *commands = read_commands(programs, ("pyramid",))
    shared = {name: next(it.groups[name] for it in commands if name in it.groups) for name in SHARED_GROUPS}

    yield title("Commands and flags (CLI)", "the --help of the programs")
    yield INTRODUCTION
    yield from section(root, {})
    yield "Every command accepts these options. Many also accept the following two groups."
    for name, options in shared.items():
        yield f"### {name}"
        yield bullets(options)
    for command in commands:
        command.groups["Options"] = [it for it in command.groups["Options"] if it not in root.groups["Options"]]
        yield from section(command, shared)
    for server in SERVERS:
        for command in read_commands(programs, (server,)):
            yield from section(command, {})


def read_commands(programs, words):
    """Yields a command and all commands below it."""
    # The help shows the current values of environment variables, so the environment is empty.
    text = subprocess.check_output([programs.resolve() / words[0], *words[1:], "--help"], env={}, encoding="utf-8")
    about, usage, rest = re.fullmatch(r"(.*?)\n\nUsage: (.*?)\n\n(.*)", text, re.DOTALL).groups()
    subcommands, groups = {}, {}
    while match := SECTION.match(rest):
        rest = rest[match.end() :]
        if match[1] == "Commands":
            subcommands = dict(line.split(maxsplit=1) for line in match[2].strip().splitlines())
            del subcommands["help"]
        else:
            groups[match[1]] = list(read_options(match[2]))
    yield Command(words, about, re.sub(r"\n +", "\n", usage), subcommands, groups, rest)
    for name in subcommands:
        yield from read_commands(programs, (*words, name))


def read_options(text):
    """Yields a list item for each option. Its text follows on the same line, or indented below."""
    for option in re.split(r"^ {2,6}(?=[-<\[])", text, flags=re.MULTILINE)[1:]:
        name, text = re.fullmatch(r"(.*?)(?: {2}|\n)(.*)", option, re.DOTALL).groups()
        if name in ("-h, --help", "-V, --version"):
            continue
        note = re.compile(r"\[(env|default|alias|aliases|possible values): (.*?)=?\](?=\s|$)")
        notes = dict(note.findall(text))
        text, _, choices = note.sub("", text).partition("Possible values:")
        sentences = [sentence(paragraph) for paragraph in re.split(r"\n *\n", text)]
        if "possible values" in notes:
            sentences.append(f"Must be {alternatives(map(code, notes.pop('possible values').split(', ')))}.")
        for kind in sorted(notes):
            label = "Environment variable" if kind == "env" else kind.capitalize()
            sentences.append(f"{label}: `{notes[kind]}`.")
        choices = bullets(f"`{it}`: {sentence(meaning)}" for it, meaning in re.findall(r"- (\S+): +(.*)", choices))
        yield f"{entry(name, [], *sentences)}\n{choices}".rstrip()


def section(command, shared):
    name = " ".join(command.words)
    is_top_level = len(command.words) <= (1 if command.words[0] in SERVERS else 2)
    yield f"{'##' if is_top_level else '###'} `{name}`"
    yield from map(sentence, command.about.split("\n\n"))
    yield fence("text", command.usage)
    yield bullets(f"{link(code(it), f'{name} {it}')}: {sentence(about)}" for it, about in command.subcommands.items())
    yield from epilogue(command.epilogue)
    inherited = [group for group, options in command.groups.items() if group in shared and set(options) <= set(shared[group])]
    for group, options in command.groups.items():
        if options and group not in inherited:
            yield f"**{group}**"
            yield bullets(options)
    if inherited and not command.subcommands:
        unused = [re.search(r"--[\w-]+", it)[0] for group in inherited for it in shared[group] if it not in command.groups[group]]
        exception = f", but does not use {alternatives(map(code, unused))}" if unused else ""
        yield f"The command also accepts the {' and the '.join(link(it, it) for it in inherited)}{exception}."


def epilogue(text):
    """Yields the blocks of free text, in which examples and lists of terms are indented."""
    for prose, indented in re.findall(r"((?:\S.*\n)*)((?: .*\n)*)", text):
        is_title = indented and prose.count("\n") == 1
        yield f"**{inline(prose).rstrip(':')}**" if is_title else inline(prose)
        lines = textwrap.dedent(indented).rstrip()
        if "pyramid " in lines and not re.match(r"\S+ {2}", lines):
            yield fence("sh", comments_first(lines))
        elif lines:
            terms = (re.split(r" {2,}", term, maxsplit=1) for term in re.split(r"\n(?=\S)", lines))
            yield bullets(f"`{term}`: {sentence(meaning)}" for term, meaning in terms)


def comments_first(examples):
    """Moves the comment beside each example above it, so that it fits on a narrow screen."""
    comment = re.compile(r"\s{2,}# (.*)")
    blocks = []
    for example in re.split(r"\n(?=\S)", examples):
        text = " ".join(comment.findall(example))
        blocks.append(f"# {text}\n{comment.sub('', example)}" if text else example)
    return ("\n\n" if comment.search(examples) else "\n").join(blocks)
