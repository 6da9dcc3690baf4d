"""The pure half of the edge: whatever comes in becomes a valid command or a refusal, never a surprise."""

import json
from functools import partial
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dkv.api import parameters, plans
from dkv.api.routes import admin, tokens, txn
from dkv.errors import BadRequest, TooLarge
from dkv.kv.commands import Command, validate
from dkv.protocol.auth import Rights

repeatable = settings(derandomize=True, deadline=None, max_examples=200)

SCALARS = st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=8)
FIELDS = st.sampled_from(["cmd", "key", "val", "level", "cas", "ttl", "id", "other"])
OBJECTS = st.dictionaries(FIELDS, SCALARS | st.sampled_from(["set", "get", "del", "a"]))


@repeatable
@given(st.binary(max_size=64) | (OBJECTS | st.lists(OBJECTS | SCALARS)).map(lambda body: json.dumps(body).encode()))
def test_any_request_body_is_either_parsed_into_valid_commands_or_refused(body: bytes) -> None:
    try:
        parsed = plans.parse_commands(body)
        commands = [plans.to_command(each, "id") for each in (parsed if isinstance(parsed, list) else [parsed])]
    except BadRequest, TooLarge:
        return
    for command in commands:
        validate(command)


@repeatable
@given(st.binary(max_size=64) | SCALARS.map(lambda body: json.dumps(body).encode()))
def test_any_put_body_is_either_parsed_into_a_string_value_or_refused(body: bytes) -> None:
    try:
        put = plans.parse_put(body)
    except BadRequest:
        return
    assert isinstance(put.val, str)


@repeatable
@given(st.text(alphabet=st.characters(max_codepoint=127), max_size=40))
def test_any_query_is_parsed_or_refused(raw: str) -> None:
    try:
        found = parameters.parse_query(raw, frozenset({"a", "b"}))
        parameters.parse_key(raw)
    except BadRequest:
        return
    assert found.keys() <= {"a", "b"}


@pytest.mark.parametrize(
    ("text", "seconds"),
    [("2", 2.0), ("0.5", 0.5), ("500ms", 0.5), ("2s", 2.0), ("1m", 60.0), ("1h", 3600.0), ("10us", 1e-5), ("0", 0.0)],
)
def test_duration_strings_are_parsed_to_seconds(text: str, seconds: float) -> None:
    assert parameters.parse_duration("x", text) == pytest.approx(seconds)
    assert parameters.parse_duration("x", "2d1m30s") == 172_890


@pytest.mark.parametrize("text", ["", "s", "-1", "1e3", "1 s", "1w", "inf", "nan", "1.", ".5", "١", "1s ", "9" * 13])
def test_an_invalid_duration_raises_bad_request(text: str) -> None:
    with pytest.raises(BadRequest):
        parameters.parse_duration("x", text)


@pytest.mark.parametrize(
    ("text", "ok"),
    [("0", True), ("9007199254740992", True), ("9007199254740993", False), ("-1", False), ("", False), ("1e3", False)],
)
def test_an_integer_parameter_outside_the_range_of_valid_revisions_is_refused(text: str, ok: bool) -> None:
    if ok:
        assert parameters.parse_integer("x", text) == int(text)
    else:
        with pytest.raises(BadRequest):
            parameters.parse_integer("x", text)


def test_duplicate_json_fields_are_refused_but_field_names_inside_values_are_allowed() -> None:
    look_alike: Any = {"cmd": "set", "key": 'x"val', "val": '"val" "val" \\"key\\"'}
    parsed = plans.parse_commands(json.dumps(look_alike).encode())
    assert isinstance(parsed, plans.CommandBody)
    assert plans.to_command(parsed) == Command(0, look_alike["key"], look_alike["val"])  # type: ignore[arg-type]
    with pytest.raises(BadRequest, match="twice"):
        plans.parse_commands(b'[{"cmd":"get","key":"a"},{"cmd":"set","key":"a","val":"1","val":"1"}]')
    with pytest.raises(BadRequest, match="twice"):
        plans.parse_put(b'{"val":"1","val":"1"}')


SET = r'"cmd":"set","key":"a:\"","val":"\\"'
PARSERS = [
    (plans.parse_commands, "{SET,@}", '"cas":0 "ttl":5 "id":"i" "encoding":"base64" "level":"none" "meta":true'),
    (plans.parse_commands, '[{SET},{"cmd":"get","key":"a",@}]', '"level":"none" "meta":true "meta":false'),
    (plans.parse_put, '{"val":"1",@}', '"cas":0 "cas":null "ttl":5 "id":"i" "encoding":"base64"'),
    (plans.parse_delete, "{@}", '"cas":7 "id":"i"'),
    (txn.parse_txn, "{@}", '"then":[{SET}] "else":[{SET}]'),
    (txn.parse_txn, '{"then":[{SET}],@}', '"id":"i" "else":[] "compare":[] "compare":[{"key":"a","val":""}]'),
    (txn.parse_txn, '{"then":[{SET,@}]}', '"ttl":5'),
    (txn.parse_txn, '{"then":[{SET}],"compare":[{"key":"a",@}]}', '"revision":1 "created":1 "exists":false'),
    (txn.parse_txn, '{"then":[{SET}],"compare":[{"key":"a","val":"",@}]}', '"op":"=" "op":"<"'),
    (partial(admin.decoded, admin._transfer, example=""), "{@}", '"target":"n2"'),
    (partial(tokens._parse, kind=Rights), "{@}", '"read":["a"] "admin":false'),
]


@pytest.mark.parametrize(
    ("parse", "template", "field"), [(parse, text, each) for parse, text, fields in PARSERS for each in fields.split()]
)
def test_any_field_is_refused_if_it_is_given_twice(parse, template, field):
    def body(fields):
        return template.replace("@", fields).replace("SET", SET).encode()

    parse(body(field))
    for again in (field, f'"\\u{ord(field[1]):04x}{field[2:]}'):
        with pytest.raises(BadRequest, match="is given twice"):
            parse(body(f"{field},{again}"))


def test_a_second_cas_field_set_to_null_is_refused_as_a_duplicate():
    with pytest.raises(BadRequest, match="'cas' is given twice"):
        plans.parse_commands(b'{"cmd":"set","key":"a","val":"1","cas":0,"cas":null}')


def test_unknown_fields_in_a_delete_body_are_ignored_unless_nested_too_deeply():
    assert plans.parse_delete(b'{"cas":7,"other":%b}' % (b"9" * 5000)).cas == 7
    with pytest.raises(BadRequest, match="nested"):
        plans.parse_delete(b'{"cas":7,"other":%b}' % (b"[" * 500_000 + b"]" * 500_000))


def test_a_body_without_extra_fields_is_parsed_in_a_single_pass(monkeypatch):
    full = {"cmd": "set", "key": "a:b", "val": '"\\', "ttl": 5}
    compare = [{"key": "a", "revision": 1, "op": "<"}, {"key": "b", "val": "x"}]
    with monkeypatch.context() as patch:
        patch.setattr(json.JSONDecoder, "decode", None)
        assert plans.parse_commands(json.dumps([{**full, "cas": 0}, {"cmd": "get", "key": "a", "meta": True}]).encode())
        assert plans.parse_put(b'{"val": "1", "cas": 0, "id": "i"}')
        assert txn.parse_txn(json.dumps({"compare": compare, "then": [full], "else": [], "id": "i"}).encode())
