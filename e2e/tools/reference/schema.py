"""Describes JSON schemas, which the CRDs, the chart and the OpenAPI file all use."""

from markup import alternatives, link, sentence, value

# The keywords of a lower and an upper bound, and their unit.
BOUNDS = (
    ("minimum", "maximum", ""),
    ("minLength", "maxLength", " characters"),
    ("minItems", "maxItems", " items"),
    ("minProperties", "maxProperties", " entries"),
)
# Bounds that only repeat the range of an unsigned integer.
IMPLIED_BOUNDS = (0, 2**32 - 1)


def type_name(schema, object_name="object"):
    """Returns the type in words. `object_name` stands for an object with known fields."""
    if "$ref" in schema:
        name = schema["$ref"].rpartition("/")[2]
        return link(name, name)
    if "properties" in schema:
        return object_name
    if "items" in schema:
        return f"list of {type_name(schema['items'], object_name)}"
    if isinstance(schema.get("additionalProperties"), dict):
        return f"map of {type_name(schema['additionalProperties'], object_name)}"
    if schema.get("x-kubernetes-int-or-string"):
        return "integer or string"
    # In all sources, only strings have values or a constant instead of a type.
    name = schema.get("type", "string" if schema.keys() & {"enum", "const"} else "")
    return alternatives(name) if isinstance(name, list) else name


def limits(schema):
    """Yields a sentence for each restriction of the value, except for patterns."""
    if "enum" in schema or "const" in schema:
        yield f"Must be {alternatives([value(it) for it in schema.get('enum') or [schema['const']]])}."
    for lower, upper, unit in BOUNDS:
        low, high = schema.get(lower), schema.get(upper)
        if high is None or high in IMPLIED_BOUNDS:
            if low == 1 and unit:
                yield "Must not be empty."
            elif low:
                yield f"At least {low:,}{unit}."
        elif low is None:
            yield f"At most {high:,}{unit}."
        else:
            yield f"From {low:,} to {high:,}{unit}."


def default(schema):
    return f"Default: {value(schema['default'])}." if schema.get("default", "") != "" else ""


def description(schema):
    return sentence(schema.get("description", ""))
