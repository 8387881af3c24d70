"""jsonschema-rs only speeds up the acceptance of valid input. It never changes a verdict."""

import json
import random
import socket
from functools import reduce

import pytest

from streammesh.gateway import validation
from streammesh.gateway.problems import InvalidInput
from streammesh.gateway.validation import is_surely_valid, validate
from streammesh.serialization.accepted_schema import AcceptedWriter
from streammesh.serialization.pydantic_rules import SCALAR_RULE, UNCONSTRAINED
from streammesh.serialization.schema_check import first_error
from tests.gateway.test_schemas import Box, Product, Row, schema_for

NUMBERS = [0, 1, -1, 7, 7.0, 0.1, 0.3, 1.5, -0.0, 1e20, 1e308, 5e-324, 2**53, 2**53 + 1, 2.0**53, 2**63, 2.0**63]
# A gateway rejects integers of more than 64 bits before it validates.
NUMBERS += [2**63 - 1, -(2**63), 2**64 - 1, 2.0**64]
TEXTS = ["", "a", "ab", "a\n", "7", "7\n", "٣", "é", "😀", "\x1c", "\ufeff", "1.5", "NaN", "true", "null", "a@b"]
TEXTS += ["2030-01-02", "2030-02-30", "2030-01-02T03:04:05", "2030-12-31T23:59:60Z", "23:59:60Z", "09:30", "0" * 32]
SCALARS = [None, True, False, *NUMBERS, *TEXTS]
TYPES = ["integer", "number", "string", "boolean", "null", "array", "object"]
PATTERNS = [r"^\d+$", r"^\w$", r"^\D$", r"^\W$", r"\s", r"^\S$", "^a$", "^.$", r"\p{L}", "(?i)A", r"a\Z"]
RULES = [*UNCONSTRAINED, json.dumps([{"type": "int", "gt": 1}, {}]), json.dumps([{"type": "str", "max_length": 1}, {}])]
KEYS = ["a", "7", "٣", "é"]
FLAT = {
    "type": [*TYPES, ["integer", "null"], ["string", "number"]],
    "format": ["date", "date-time", "time", "decimal", "uuid", "email", "regex"],
    "pattern": PATTERNS,
    "multipleOf": [1, 2, 3, 0.1, 0.5, 2**53],
    "const": SCALARS,
    "enum": [[value, [value]] for value in SCALARS],
    "uniqueItems": [True],
    "required": [[key] for key in KEYS],
    "$ref": ["#/$defs/shared"],
    SCALAR_RULE: RULES,
    **dict.fromkeys(["minimum", "maximum", "exclusiveMinimum", "exclusiveMaximum"], NUMBERS),
    **dict.fromkeys(["minLength", "maxLength", "minItems", "maxItems", "minProperties", "maxProperties"], (0, 1, 2)),
}


def some_schema(rng, depth, flat):
    schema = {name: rng.choice(FLAT[name]) for name in rng.sample(flat, rng.randint(0, 2))}
    for _ in range(rng.randint(0, 2) if depth else 0):
        first, second = (some_schema(rng, depth - 1, flat) for _ in range(2))
        choices = [
            *({name: first} for name in ("items", "additionalProperties", "propertyNames", "contains", "not")),
            *({name: [first, second]} for name in ("anyOf", "oneOf", "allOf", "prefixItems")),
            {"properties": {rng.choice(KEYS): first}},
            {"patternProperties": {rng.choice(PATTERNS[:6]): first}},
            {"if": first, "then": second},
            {"additionalProperties": False},
        ]
        schema |= rng.choice(choices)
    return schema


def some_value(rng, depth):
    if not depth or rng.random() < 0.5:
        return rng.choice(SCALARS)
    items = [some_value(rng, depth - 1) for _ in range(rng.randint(0, 3))]
    return rng.choice([items, items * 2, dict(zip(rng.sample(KEYS, 3), items, strict=False))])


def quickly_accepted(schema, values):
    accepted = [value for value in values if is_surely_valid(value, schema)]
    assert [value for value in accepted if first_error(value, schema)] == [], schema
    return len(accepted)


@pytest.mark.parametrize("keyword", [name for name in FLAT if name != "$ref"])
def test_no_keyword_or_its_negation_quickly_accepts_a_scalar_that_jsonschema_rejects(keyword):
    schemas = [schema for rule in FLAT[keyword] for schema in ({keyword: rule}, {"not": {keyword: rule}})]
    assert sum(quickly_accepted(schema, SCALARS) for schema in schemas)


@pytest.mark.parametrize("seed", range(3))
def test_no_generated_schema_quickly_accepts_a_value_that_jsonschema_rejects(seed):
    rng, accepted = random.Random(seed), 0
    for _ in range(200):
        shared = some_schema(rng, 1, [name for name in FLAT if name != "$ref"])
        schema = some_schema(rng, 2, list(FLAT)) | {"$defs": {"shared": shared}}
        accepted += quickly_accepted(schema, [some_value(rng, 2) for _ in range(20)])
    assert accepted > 1000


def test_valid_input_needs_neither_jsonschema_nor_a_second_compilation(monkeypatch):
    rows = [{"item": {"createdAt": "2030-01-02T03:04:05Z", "took": 1, "price": "9.50"}, "note": None}]
    validate(rows, schema_for(list[Box[Row]], AcceptedWriter), "input")
    monkeypatch.delattr(validation, "first_error")
    monkeypatch.setattr(validation, "Draft202012Validator", None)
    validate(rows, schema_for(list[Box[Row]], AcceptedWriter), "input")


@pytest.mark.parametrize(("annotation", "value"), [(int, 7.0), (list[int], [7, 7.0]), (Box[int | None], {"item": 7.0})])
def test_whole_float_is_not_an_integer(annotation, value):
    with pytest.raises(InvalidInput, match=r"7\.0 is not of type 'integer'"):
        validate(value, schema_for(annotation, AcceptedWriter), "input")


@pytest.mark.parametrize("leaf", [1, "x"])
def test_recursive_union_takes_no_exponential_work(leaf):
    # Each level would double the work, so this would never finish.
    tree = reduce(lambda left, _: {"left": left, "kind": "product"}, range(60), leaf)
    assert is_surely_valid(tree, schema_for(Product)) == (leaf == 1)


@pytest.mark.parametrize("schema", [{"$ref": "#/missing"}, {"$ref": "#"}, {"minLength": 0.5}, {"maxLength": 9}])
def test_what_the_quick_check_cannot_read_is_left_to_jsonschema(schema):
    validate("\ud800", schema, "input")


def test_reference_to_a_file_or_a_server_is_not_read(tmp_path):
    (tmp_path / "schema.json").write_text("{}")
    assert not is_surely_valid(1, {"$ref": (tmp_path / "schema.json").as_uri()})
    with socket.create_server(("127.0.0.1", 0)) as server:
        validate(1, {"$ref": f"http://127.0.0.1:{server.getsockname()[1]}/schema.json"}, "input")
        server.setblocking(False)
        with pytest.raises(BlockingIOError):
            server.accept()
