"""Hooks that teach schemathesis the rules of the API that the OpenAPI documents cannot express."""

import re

import schemathesis
from schemathesis.core.failures import AcceptedNegativeData

# These fields name an address that the replica may connect to. Each has a pattern for the values that the replica would accept, and
# a loopback address that replaces them, so that no test reaches another host. Other values are kept, because the replica rejects them.
ADDRESSES = {
    "ip": (re.compile(r"\S"), "127.0.0.1"),
    "peer_addr": (re.compile(r"[^\s/]+:[0-9]{1,5}"), "127.0.0.1:1"),
    "url": (re.compile(r"https?://[^\s/]"), "http://127.0.0.1:1"),
}

# The fields of a prompt's scope.
SCOPE = {"cache_salt", "tags", "lora_name", "lora_path"}

# The duration patterns of httpapi/replica/openapi.go.
UP_TO_TEN_MINUTES = (
    r"([1-9][0-9]{0,4}|[1-5][0-9]{5}|600000)ms|"
    r"(0\.0{0,2}[1-9][0-9]{0,2}|([1-9][0-9]?|[1-5][0-9]{2})(\.[0-9]{1,3})?|600)s?|"
    r"[1-9]m([1-5]?[0-9]s)?|10m(0s)?"
)
DOCUMENTED = {
    "timeout": re.compile(UP_TO_TEN_MINUTES),
    "max_staleness": re.compile(
        UP_TO_TEN_MINUTES + r"|([1-9][0-9]{2,3}|[1-7][0-9]{4}|8[0-5][0-9]{3}|86400)s?|"
        r"[1-9][0-9]{1,2}m|([1-9]|1[0-9]|2[0-4])h"
    ),
}


@schemathesis.hook
def before_call(context, case, kwargs):
    if isinstance(case.body, dict):
        for name, (accepted, loopback) in ADDRESSES.items():
            value = case.body.get(name)
            if isinstance(value, str) and accepted.search(value):
                case.body[name] = loopback
        if not case.body.get("ttl_seconds"):
            case.body.pop("renew", None)  # a pin without a TTL cannot be renewed
        name_adapter(case.body)
        if case.path == "/unpin":
            select_pins(case.body)
        if case.path == "/clear" and case.body.get("tokens") is None and any(case.body.get(name) is not None for name in SCOPE):
            case.body["tokens"] = [1]  # a scope needs a prompt
        if case.path == "/directory/blend-lookup" and case.body.get("model_name", "") == "":
            case.body["model_name"] = "model"  # required if the request has tokens
    if case.query:
        adjust_query(case.query)


def name_adapter(body):
    # An adapter needs both its name and its path.
    for given, other in ("lora_name", "lora_path"), ("lora_path", "lora_name"):
        if isinstance(body.get(given), str) and body[given] and body.get(other) in (None, ""):
            body[other] = "adapter"


def select_pins(body):
    # An unpin names either one prompt or all pins.
    if body.get("all") is True and body.keys() & {"tokens", *SCOPE}:
        body["all"] = False
    if body.get("all") is not True:
        body.setdefault("location", "local_cpu")
        body.setdefault("tokens", [])


def adjust_query(query):
    # max_staleness is required with consistency=bounded, and not allowed with the other levels.
    if query.get("consistency") == "bounded":
        query.setdefault("max_staleness", "1s")
    elif "consistency" in query:
        query.pop("max_staleness", None)
    # The replica would wait for a log index that it never reaches.
    if isinstance(query.get("min_index"), int) and 1 < query["min_index"] < 2**63:
        query["min_index"] = 1
    # The replica accepts more forms of durations than the documents allow. Replace an undocumented one with one that it rejects.
    for name in ("timeout", "max_staleness"):
        if name in query and not DOCUMENTED[name].fullmatch(str(query[name])):
            query[name] = "soon"


@schemathesis.hook
def filter_failure(context, failure, case, response):
    # Like LMCache, the replica converts values of a similar type: false is 0, and "1" is 1.
    if isinstance(failure, AcceptedNegativeData) and "Incorrect type" in failure.message:
        return False
    # Schemathesis compares large integers as floating-point numbers.
    return not re.search(rb"than or equal to -?\d{16}", response.content)
