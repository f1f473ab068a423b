"""The sections of the benchmarks about the cost of real requests."""

from collections.abc import Callable
from typing import Any

# The cases and the units of BenchmarkFleetCapacity.
COLUMNS = {
    "coding/ranks=8": "Coding, 8 ranks",
    "coding/ranks=1": "Coding, 1 rank",
    "chat/ranks=8": "Chat, 8 ranks",
    "chat/ranks=1": "Chat, 1 rank",
}
ROWS = {
    "tokens": "Prompt tokens",
    "events": "Cache events",
    "sent-kB": "Sent by the agent, kB",
    "queue-kB": "Queued in an outage, kB",
    "agent-ms": "Agent's CPU, ms",
    "replicas-ms": "Three replicas' CPU for events, ms",
    "replicas-idle-ms": "Of that, their idle usage, ms",
    "apply-ms": "Serial apply loop, ms",
    "query-ms": "CPU for `POST /query`, ms",
}

SECTION = """
## Cost of a request

Three secured replicas serve three simulated MP servers through agents. The servers imitate the recorded events of a real server, with two
requests per batch. Each has a disk, and an L1 that is small enough to cause evictions. They replay whole conversations from
[each trace](#routing-with-real-routers), with random token IDs. To measure the agents' queues, they replay the first quarter of the requests
during an outage.{notes}

{table}

The idle usage is estimated from pauses between the requests. Between runs, CPU times can differ by 50%,
and idle usage and the p99 by a factor of two or more.
{details}
Command: `make bench LEGS=secured-traces TRACE=FILE AGENT_TRACE='traces/*.json'`
"""
DETAILS = """
With 8 ranks:

- A chat request costs the replicas {small} ms with 20 servers and {large} ms with 200, including its query. It costs the agents {small_agents} and
  {large_agents} ms. Both fleets replay the same requests in alternating batches, eight times as many as above. Idle usage is included.
- Replicas that also publish KV events need {kv_events} ms per chat request, excluding its query.
- At half the rate that the machine sustains with all processes, the p99 of `POST /query` is {coding_p99} ms for coding ({coding_rate} requests/s)
  and {chat_p99} ms for chats ({chat_rate}/s).
"""
LMCACHE = """\
- In a replay of 17 requests, LMCache's coordinator needs {coding:.0f} times the CPU time of the replicas and the agent together for coding,
  and {chat:.0f} times for chats.
"""

LONG_LOOKUPS = """
## Long lookups

The table shows one replica's CPU time for a JSON lookup, in milliseconds. Each figure is the mean
of 100 lookups. The fleet is a single server with one rank. Hits are fully cached, and misses have no cached prefix.{notes}

| Route | 100,000 tokens, hit | Miss | 400,000 tokens, hit | Miss |
|---|---|---|---|---|
{rows}

Command: `make bench LEGS=long-lookups`
"""
LOOKUP_ROUTES = {
    "controller/lookup": "`/lookup`",
    "controller/query": "`/query`, in-process engines",
    "coordinator/query": "`/query`, MP servers",
    "coordinator/directory/match": "`/directory/match`",
    "coordinator/directory/lookup": "`/directory/lookup`",
}


def markdown_rows(rows: list[list[str]]) -> str:
    return "\n".join("| " + " | ".join(row) + " |" for row in rows)


def notes_of(leg: dict[str, Any]) -> str:
    return "".join("\n" + note for note in leg["notes"])


def long_lookups(leg: dict[str, Any]) -> str:
    """Returns the section on BenchmarkLongLookupCPU."""
    microseconds = {(row["what"], row["unit"]): row["ours"] for row in leg["rows"]}

    def cell(case: str) -> str:
        return f"{microseconds[case, 'cpu-us/request'] / 1000:.1f}"

    rows = []
    for route, label in LOOKUP_ROUTES.items():
        row = [label]
        for tokens in 100_000, 400_000:
            row += [cell(f"{tokens}/{route}/hit"), cell(f"{tokens}/{route}/miss")]
        rows.append(row)
    return LONG_LOOKUPS.format(notes=notes_of(leg), rows=markdown_rows(rows))


def section(leg: dict[str, Any], number: Callable[[float], str]) -> str:
    """Returns the section on BenchmarkFleetCapacity. number formats a figure."""
    figures = {(row["what"], row["unit"]): row["lmcache"] or row["ours"] for row in leg["rows"]}

    def figure(case: str, unit: str) -> str:
        return number(figures[case, unit])

    def replicas_cost(fleet: str) -> str:
        return number(figures["chat/growth", f"{fleet}-replicas-ms"] + figures["chat/growth", f"{fleet}-query-ms"])

    def gain(case: str) -> float:
        return float(figures[case, "lmcache-ms"] / (figures[case, "replicas-ms"] + figures[case, "agent-ms"]))

    measured = {case for case, _ in figures}
    columns = {case: title for case, title in COLUMNS.items() if case in measured}
    table = [["Per request", *columns.values()], ["---"] * (1 + len(columns))]
    for unit, label in ROWS.items():
        cells = [figure(case, unit) for case in columns]
        table.append([label, *cells])

    details = ""
    if "chat/latency" in measured:
        details = DETAILS.format(
            small=replicas_cost("small"),
            large=replicas_cost("large"),
            small_agents=figure("chat/growth", "small-agent-ms"),
            large_agents=figure("chat/growth", "large-agent-ms"),
            kv_events=figure("chat/kv-events", "replicas-ms"),
            coding_p99=figure("coding/latency", "query-p99-ms"),
            coding_rate=figure("coding/latency", "requests/s"),
            chat_p99=figure("chat/latency", "query-p99-ms"),
            chat_rate=figure("chat/latency", "requests/s"),
        )
    if "chat/lmcache" in measured:
        details += LMCACHE.format(coding=gain("coding/lmcache"), chat=gain("chat/lmcache"))
    return SECTION.format(notes=notes_of(leg), details=details, table=markdown_rows(table))
