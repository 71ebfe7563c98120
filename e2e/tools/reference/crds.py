"""Generates the reference of the custom resources from the CRDs in the chart."""

import re

import yaml

from markup import ROOT, bullets, code, entry, link, sentence, title
from schema import default, description, limits, type_name

INTRODUCTION = """\
This page lists every field of the three custom resources: [Writer](#writer), [Stream](#stream) and [Subscription](#subscription).
A field is optional unless it is marked as required.
`kubectl explain` prints the same descriptions, for example with `kubectl explain stream.spec.retention`.

See also the [annotations and labels](docs/reference/annotations.md), and the [status conditions](docs/reference/conditions.md)."""

KUBERNETES_API = "https://kubernetes.io/docs/reference/kubernetes-api"
POD_SCHEDULING = f"{KUBERNETES_API}/workload-resources/pod-v1/#scheduling"
# The fields whose types are documented elsewhere.
EXTERNAL_TYPES = {
    "spec.pod.affinity": f"[Affinity]({POD_SCHEDULING})",
    "spec.pod.tolerations": f"[Toleration]({POD_SCHEDULING})",
    "spec.pod.topologySpreadConstraints": f"[TopologySpreadConstraint]({POD_SCHEDULING})",
    "spec.streamSelector": f"[LabelSelector]({KUBERNETES_API}/common-definitions/label-selector/)",
    "status.conditions": "[Condition](docs/reference/conditions.md)",
}


def page():
    yield title("Custom resources (CRDs)", "the types in crds/src")
    yield INTRODUCTION
    for path in sorted((ROOT / "helm/pyramid/crds").glob("*.yaml")):
        yield from resource(yaml.safe_load(path.read_bytes())["spec"])


def resource(crd):
    (version,) = crd["versions"]
    kind, root = crd["names"]["kind"], version["schema"]["openAPIV3Schema"]
    fields = root["properties"]
    yield f"## {kind}"
    yield description(root)
    yield bullets([
        f"API version: `{crd['group']}/{version['name']}`",
        f"Scope: {crd['scope']}",
        f"Short name for kubectl: {', '.join(map(code, crd['names']['shortNames']))}",
        f"Name: at most {fields['metadata']['properties']['name']['maxLength']} characters",
    ])
    for path in ("spec", "status"):
        yield from section(kind, path, fields[path])


def section(kind, path, schema):
    """Yields the section of an object, and then those of the objects in it."""
    entries, children = [], []
    for name, field in schema["properties"].items():
        field_path, item = f"{path}.{name}", field.get("items", field)
        has_section = "properties" in item and field_path not in EXTERNAL_TYPES
        if has_section:
            children.append((field_path, item))
        object_name = EXTERNAL_TYPES.get(field_path) or link("object", f"{kind} {field_path}")
        sentences = [description(field)]
        # Users do not write the status. An object's defaults and rules are in its own section.
        if path.startswith("spec") and not (has_section and item is field):
            sentences += [default(field), *restrictions(field)]
        is_required = path.startswith("spec") and name in schema.get("required", ())
        entries.append(entry(name, [type_name(field, object_name), is_required and "required"], *sentences))
    yield f"### {kind} `{path}`"
    yield description(schema)
    yield bullets(entries)
    if checks := rules(schema):
        yield "The API server also checks these rules:"
        yield bullets(checks)
    for child in children:
        yield from section(kind, *child)


def rules(schema):
    """Returns the messages of the validation rules."""
    return [sentence(rule["message"]) for rule in schema.get("x-kubernetes-validations", ())]


def restrictions(field):
    """Yields the limits and rules of a field, unless its description already states them."""
    checks = [f"Rule: {rule}" for rule in rules(field)]
    # A list with a rule on its length has a looser limit, so that users get the rule's message.
    bounds = [] if checks and "items" in field else limits(field)
    for text in (*bounds, *checks):
        if not (stated := key_terms(text)) or not stated <= key_terms(field["description"]):
            yield text


def key_terms(text):
    return set(re.findall(r"\b\d\w*|immutable", text.lower().replace(",", "")))
