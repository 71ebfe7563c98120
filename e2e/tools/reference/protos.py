"""Generates the reference of the public gRPC services from the .proto files."""

import json
import subprocess

from markup import ROOT, alternatives, bullets, code, entry, link, paragraphs, title

PROTOS = "dataplane/protocol/proto"
PACKAGE = ".pyramid.v1."
SERVICES = ("Consumer", "Local", "Writer", "Issuer")

INTRODUCTION = f"""\
This page lists the services of the package `pyramid.v1` that applications use, and their messages.
Generate a client from the [.proto files]({PROTOS}/pyramid/v1).

- [Consumer](#consumer) is the service that your application implements to receive records.
- [Local](#local) appends and reads through the pusher, and needs no certificate. Most applications call only this one.
- [Writer](#writer) appends and reads directly, with mutual TLS.
- [Issuer](#issuer) issues the certificate for that on Kubernetes.

The services `Admin` and `Raft` and the call `Writer.Attach` are only for Pyramid's own programs, and not for applications.
See also the rules of the [push protocol](docs/reference/push-protocol.md) and of [appends](docs/reference/appends.md)."""

# The lists in a descriptor, with the field numbers by which source locations refer to them.
CHILDREN = {
    "file": {"messageType": 4, "enumType": 5, "service": 6},
    "messageType": {"field": 2, "nestedType": 3, "enumType": 4, "oneofDecl": 8},
    "enumType": {"value": 2},
    "service": {"method": 2},
}
CHILDREN["nestedType"] = CHILDREN["messageType"]
SYNTAX_LOCATION = (12,)


def page(buf):
    services, types = read_descriptors(buf)
    yield title("gRPC API", f"the files in {PROTOS}")
    yield INTRODUCTION
    # It is sent in a header, so no method names it.
    used = {f"{PACKAGE}History"}
    for name in SERVICES:
        yield from service(services[name])
        for method in services[name]["method"]:
            for key in ("inputType", "outputType"):
                add_used(used, types, method[key])
    for heading, is_enum in (("Messages", False), ("Enums", True)):
        yield f"## {heading}"
        for name in sorted(used):
            if ("value" in types[name]) == is_enum and not is_map_entry(types[name]):
                yield f"### {name.removeprefix(PACKAGE)}"
                yield paragraphs(types[name]["comment"])
                yield from enum(types[name]) if is_enum else message(types[name], types)


def read_descriptors(buf):
    """Returns the services by name and the types by full name. Each descriptor gets a `comment`."""
    services, types = {}, {}

    def visit(node, kind, name, location, comments):
        node["comment"] = comments.get(location, "")
        if kind == "service":
            node["introduction"] = comments.get(SYNTAX_LOCATION, "")
            services[node["name"]] = node
        elif kind.endswith("Type"):
            types[name] = node
        for key, number in CHILDREN.get(kind, {}).items():
            for index, child in enumerate(node.get(key, ())):
                visit(child, key, f"{name}.{child['name']}", (*location, number, index), comments)

    image = subprocess.check_output([buf, "build", ROOT / PROTOS, "--output", "-#format=json"])
    for file in json.loads(image)["file"]:
        locations = file["sourceCodeInfo"]["location"]
        comments = {tuple(it["path"]): it["leadingComments"] for it in locations if "leadingComments" in it}
        visit(file, "file", f".{file['package']}", (), comments)
    return services, types


def add_used(used, types, name):
    if name not in used:
        used.add(name)
        for field in types[name].get("field", ()):
            if "typeName" in field:
                add_used(used, types, field["typeName"])


def is_map_entry(descriptor):
    return descriptor.get("options", {}).get("mapEntry")


def type_link(name):
    name = name.removeprefix(PACKAGE)
    return link(name, name)


def service(descriptor):
    yield f"## {descriptor['name']}"
    yield paragraphs(descriptor["introduction"])
    yield paragraphs(descriptor["comment"])
    for method in descriptor["method"]:
        request = ("a stream of " if method.get("clientStreaming") else "") + type_link(method["inputType"])
        response = ("a stream of " if method.get("serverStreaming") else "") + type_link(method["outputType"])
        yield f"### {descriptor['name']}.{method['name']}"
        yield f"Takes {request} and returns {response}."
        yield paragraphs(method["comment"])


def message(descriptor, types):
    fields = descriptor.get("field", ())
    entries = (entry(it["name"], [field_type(it, types)], paragraphs(it["comment"])) for it in fields)
    yield bullets(entries) or "This message has no fields."
    for index, oneof in enumerate(descriptor.get("oneofDecl", ())):
        # An optional field is described as a oneof of its own.
        names = [code(it["name"]) for it in fields if it.get("oneofIndex") == index and not it.get("proto3Optional")]
        if names:
            text = f"The oneof `{oneof['name']}` holds {alternatives(names)}. {paragraphs(oneof['comment'])}"
            yield text.rstrip()


def field_type(field, types):
    if "typeName" not in field:
        name = field["type"].removeprefix("TYPE_").lower()
    elif is_map_entry(target := types[field["typeName"]]):
        return "map from {} to {}".format(*(field_type(it, types) for it in target["field"]))
    else:
        name = type_link(field["typeName"])
    if field["label"] == "LABEL_REPEATED":
        return f"repeated {name}"
    return f"optional {name}" if field.get("proto3Optional") else name


def enum(descriptor):
    yield bullets(entry(it["name"], [str(it["number"])], paragraphs(it["comment"])) for it in descriptor["value"])
