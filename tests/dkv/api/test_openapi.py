"""``/openapi.json`` is OpenAPI 3.1 and tells the truth about the routes; ``/docs`` works in a browser."""

import json
import re
from collections.abc import Iterator
from typing import Any
from urllib.parse import urlencode, urljoin

import msgspec
import pytest

from dkv.api.openapi.operations import OPERATIONS
from tests.browser import browser, program

pytestmark = pytest.mark.asyncio


class Strict(msgspec.Struct, forbid_unknown_fields=True, omit_defaults=True):
    """What OpenAPI 3.1 knows of the objects that we use, and no other field."""


class Media(Strict):
    schema: dict[str, Any]
    examples: dict[str, dict[str, Any]] = {}


class Parameter(Strict):
    name: str
    place: str = msgspec.field(name="in")
    description: str
    schema: dict[str, Any]
    required: bool = False


class Reference(Strict):
    ref: str = msgspec.field(name="$ref")


class RequestBody(Strict):
    content: dict[str, Media]
    required: bool = False


class Answer(Strict):
    description: str
    content: dict[str, Media] = {}
    headers: dict[str, Reference] = {}


class Described(Strict):
    operationId: str
    tags: list[str]
    summary: str
    parameters: list[dict[str, Any]]
    responses: dict[str, Answer]
    description: str = ""
    requestBody: RequestBody | None = None


class Components(Strict):
    securitySchemes: dict[str, dict[str, str]]
    schemas: dict[str, dict[str, Any]]
    parameters: dict[str, Parameter]
    headers: dict[str, dict[str, Any]]


class Document(Strict):
    openapi: str
    info: dict[str, str]
    servers: list[dict[str, str]]
    tags: list[dict[str, str]]
    paths: dict[str, dict[str, Described]]
    security: list[dict[str, list[str]]]
    components: Components


async def read(edge: Any) -> Any:
    answer = await edge.ask("GET", "/openapi.json")
    assert answer.status == 200
    return answer.body


def references(value: Any) -> Iterator[str]:
    if isinstance(value, dict):
        if isinstance(value.get("$ref"), str):
            yield value["$ref"]
        for each in value.values():
            yield from references(each)
    elif isinstance(value, list):
        for each in value:
            yield from references(each)


async def test_openapi_json_is_a_valid_openapi_3_1_document(start_edge: Any) -> None:
    async with start_edge() as edge:
        raw = await read(edge)
    document = msgspec.convert(raw, Document)
    assert document.openapi.startswith("3.1.")
    assert "304" in document.paths["/v1/kv/{key}"]["get"].responses
    for reference in references(raw):
        place = raw
        for part in reference.removeprefix("#/").split("/"):
            place = place[part]
    ids = [each.operationId for path in document.paths.values() for each in path.values()]
    assert len(set(ids)) == len(ids)
    for path, methods in document.paths.items():
        for each in methods.values():
            own = [
                Parameter(**{"place" if k == "in" else k: v for k, v in p.items()})
                for p in each.parameters
                if "in" in p
            ]
            assert re.findall(r"{(\w+)}", path) == [p.name for p in own if p.place == "path" and p.required]
            assert all(
                status in ("200", "304") or "application/json" in each.responses[status].content
                for status in each.responses
            )


@pytest.mark.parametrize("base", ["http://node:30001/", "https://proxy/dkv/"])
async def test_the_server_in_openapi_is_where_the_document_came_from(start_edge: Any, base: str) -> None:
    async with start_edge() as edge:
        server = (await read(edge))["servers"][0]
    assert urljoin(f"{base}openapi.json", server["url"]) == base


async def test_openapi_has_the_root_as_a_server_for_tools_that_resolve_no_dot(start_edge: Any) -> None:
    async with start_edge() as edge:
        servers = (await read(edge))["servers"]
    assert "/" in [server["url"] for server in servers]


async def test_every_served_route_has_an_openapi_description(start_edge: Any) -> None:
    async with start_edge() as edge:
        paths = (await read(edge))["paths"]
    served = {f"{method.upper()} {path}" for path, methods in paths.items() for method in methods}
    assert served - set(OPERATIONS) == set(), "each route has an entry in dkv/api/openapi/operations.py"


@pytest.mark.parametrize("place", OPERATIONS)
async def test_openapi_examples_match_the_request_and_response_types_of_the_handlers(place: str) -> None:
    about = OPERATIONS[place]
    for kind, examples in ((about.body, about.sent), (about.answer, about.answered)):
        for example in examples.values() if kind is not None else ():
            msgspec.convert(example, kind, strict=True)


async def test_documented_query_parameters_match_those_that_the_routes_accept(start_edge: Any) -> None:
    checked = 0
    async with start_edge() as edge:
        for place, about in OPERATIONS.items():
            method, path = place.split()
            answer = await edge.ask(method, f"{re.sub('{.*', 'x', path)}?nonsense=1", b"{}" if about.body else None)
            known = re.search("this endpoint accepts: ([a-z_, ]+)", str(answer.body))
            if known is not None:
                checked += 1
                assert set(known[1].split(", ")) == {*about.parameters, "forward"}, place
    assert checked >= 6


VALUES = {"id": "me", "ttl": "30", "prefix": "x"}
"""For the parameters that some route requires."""
ONE_OF_SEVERAL = {"GET /v1/history": {"prefix": "y"}}
"""For the routes that require one of several parameters, which OpenAPI cannot express."""
ASKED = [
    place for place, about in OPERATIONS.items() if about.parameters and not re.search("watch|wait|history/|top", place)
]
"""The routes that change the history need a real store, and none of their parameters has a default.

Watches, waits and the sample of ``top`` take time, and the last tells how much.
"""


async def outcome(start_edge: Any, place: str, query: dict[str, Any]) -> tuple[Any, ...]:
    """All that a client and the store see of one request, at a node of its own."""
    method, path = re.sub("{.*", "x", place).split()
    async with start_edge() as edge:
        await edge.ask("PUT", "/v1/kv/x", "1")
        text = urlencode({name: str(value).lower() for name, value in query.items()})
        examples = OPERATIONS[place].sent.values() if OPERATIONS[place].needs_body else ()
        answer = await edge.ask(method, f"{path}?{text}", next(iter(examples), None))
    body = re.sub(r"('ttl': [^,}]*, )?'(request_id|waited|now)': [^,}]*", "", str(answer.body))
    return answer.status, body, edge.store.writes, edge.store.reads


@pytest.mark.slow
@pytest.mark.parametrize("place", ASKED)
async def test_passing_the_documented_default_of_a_parameter_has_the_same_effect_as_omitting_it(
    start_edge: Any, place: str
) -> None:
    method, path = place.split()
    async with start_edge() as edge:
        own = [each for each in (await read(edge))["paths"][path][method.lower()]["parameters"] if "in" in each]
    least = {each["name"]: VALUES[each["name"]] for each in own if each["in"] == "query" and each.get("required")}
    least |= ONE_OF_SEVERAL.get(place, {})
    defaults = {each["name"]: each["schema"]["default"] for each in own if "default" in each["schema"]}
    assert "forward" not in defaults, "without it the node's settings and the token decide"
    assert (await outcome(start_edge, place, least))[0] == 200
    for name in least:
        assert (await outcome(start_edge, place, {key: least[key] for key in least if key != name}))[0] == 400
    for chosen in ({}, *({name: True} for name, default in defaults.items() if default is False)):
        asked = least | chosen
        assert await outcome(start_edge, place, defaults | asked) == await outcome(start_edge, place, asked), chosen


@pytest.mark.slow
@pytest.mark.skipif(program() is None, reason="needs Chromium or Chrome")
@pytest.mark.parametrize("dark", [False, True], ids=["light", "dark"])
async def test_the_docs_page_can_send_a_request_from_a_browser(start_edge: Any, dark: bool) -> None:
    command = program()
    assert command is not None
    async with start_edge() as edge, browser(command) as page:
        await page.open(900, 900, dark=dark)
        await page.visit(f"http://{edge.rest}/docs#putKey", "document.querySelector('#putKey form')")
        served = sum(len(methods) for methods in (await read(edge))["paths"].values())
        assert await page.evaluate("document.querySelectorAll('.operation').length") == served
        await page.evaluate("document.querySelector('#putKey input[aria-label=key]').value = \"it's/a\"")
        await page.evaluate("document.querySelector('#putKey .send').click()")
        await page.until("document.querySelector('#putKey .good')")
        await page.until("document.querySelector('#putKey .inside > pre').textContent")
        shown = await page.evaluate("document.querySelector('#putKey .inside > pre').textContent")
        assert json.loads(shown)["val"] == "hello"
        assert edge.store.machine.get("it's/a") is not None
        assert await page.overlaps() == []
        assert page.complaints == []


async def test_openapi_declares_the_etag_location_and_retry_after_headers(start_edge: Any) -> None:
    async with start_edge() as edge:
        answers = (await read(edge))["paths"]["/v1/kv/{key}"]["put"]["responses"]
    for status, header in {"200": "ETag", "307": "Location", "503": "Retry-After"}.items():
        assert header in answers[status]["headers"]
