"""Generates the reference of the HTTP API from docs/openapi.yaml."""

import yaml

from markup import ROOT, bullets, code, entry, fence, link, paragraphs, sentence, title
from schema import default, description, limits, type_name

PARAMETER_GROUPS = {"path": "Path parameters", "query": "Query parameters", "header": "Headers"}

INTRODUCTION = """\
The pusher serves this API to the application in its Pod, at `{url}`. So does `pyramid dev`.
For examples, see [Append over HTTP](docs/guides/append-records.md#append-over-http). The [HTTP conventions](docs/reference/http-conventions.md) apply to all requests.
To generate a client, use the [OpenAPI file](docs/openapi.yaml)."""


def page():
    api = yaml.safe_load((ROOT / "docs/openapi.yaml").read_bytes())
    operations = [
        (f"{method.upper()} {path}", item.get("parameters", []), operation)
        for path, item in api["paths"].items()
        for method, operation in item.items()
        if method != "parameters"
    ]
    yield title("HTTP API", "docs/openapi.yaml")
    yield INTRODUCTION.format(url=api["servers"][0]["url"])
    yield bullets(f"{link(it['operationId'], heading(it))}: {sentence(it['summary'])}" for *_, it in operations)
    yield "## Requests to the pusher"
    for operation in operations:
        yield from section(api, *operation)
    yield "## Requests to your application"
    for webhook in api["webhooks"].values():
        yield from section(api, "POST <the path of the Subscription's target>", [], webhook["post"])
    yield "## Schemas"
    for name, schema in api["components"]["schemas"].items():
        yield f"### {name}"
        yield description(schema)
        yield bullets(fields(schema)) or f"Type: {type_name(schema)}."


def heading(operation):
    """The suffix keeps the anchor apart from that of a schema with the same name."""
    return f"`{operation['operationId']}` request"


def resolve(api, item):
    if "$ref" not in item:
        return item
    *_, kind, name = item["$ref"].split("/")
    return api["components"][kind][name]


def section(api, request_line, path_parameters, operation):
    yield f"### {heading(operation)}"
    yield fence("text", request_line)
    yield sentence(operation["summary"])
    yield paragraphs(operation.get("description", ""))
    parameters = [resolve(api, it) for it in path_parameters + operation.get("parameters", [])]
    for place, group in PARAMETER_GROUPS.items():
        if entries := [parameter(it["name"], it) for it in parameters if it["in"] == place]:
            yield f"**{group}**"
            yield bullets(entries)
    if body := operation.get("requestBody"):
        yield "**Body**"
        yield description(body)
        schemas = {media: it.get("schema", {}) for media, it in body["content"].items()}
        yield bullets(entry(media, [type_name(schema)], description(schema)) for media, schema in schemas.items())
    yield "**Responses**"
    yield bullets(response(status, resolve(api, it)) for status, it in operation["responses"].items())


def parameter(name, item):
    schema = item["schema"]
    is_required = item.get("required")
    traits = [type_name(schema), is_required and "required"]
    return entry(name, traits, description(item), "" if is_required else default(schema), *limits(schema))


def response(status, item):
    content = item.get("content", {})
    bodies = [type_name(it["schema"]) if "$ref" in it["schema"] else code(media) for media, it in content.items()]
    headers = bullets(f"Header {parameter(name, it)}" for name, it in item.get("headers", {}).items())
    text = entry("4xx, 5xx" if status == "default" else status, [" or ".join(bodies)], description(item))
    return f"{text}\n{headers}".rstrip()


def fields(schema):
    for name, field in schema.get("properties", {}).items():
        traits = [type_name(field), name in schema.get("required", ()) and "required"]
        yield f"{entry(name, traits, description(field), *limits(field))}\n{bullets(fields(field))}".rstrip()
