"""Writes docs/benchmarks.json, which keeps the rows of each leg, and docs/benchmarks.md and bench/RESULTS.md, which
show those that matter to most readers, and the details. It also updates the figures that other pages quote.
Run as a program, it rewrites them all and prints all rows.
"""

import json
import os
import re
from collections.abc import Callable
from typing import Any

import document_commands
import document_overload
import document_pins
import document_production_stack
import document_restarts
import document_routing
import document_secured
import document_server
import document_storage
import document_traffic

ROOT = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))
RESULTS = os.path.join(ROOT, "docs", "benchmarks.json")
PAGE = os.path.join(ROOT, "docs", "benchmarks.md")
DETAILS_PAGE = os.path.join(ROOT, "bench", "RESULTS.md")
README = os.path.join(ROOT, "README.md")
OVERVIEW = os.path.join(ROOT, "docs", "overview.md")
SIZING = os.path.join(ROOT, "docs", "sizing.md")
MP_OVERVIEW = os.path.join(ROOT, "docs", "mp", "README.md")

INTRO = """# Benchmarks

- **[Failover](#failover-time)** typically takes less than a second.
{pins}{commands}{secured}\
- **In plaintext, kvctrl handles more [events](../bench/RESULTS.md#event-throughput-of-the-controller) and \
[lookups](../bench/RESULTS.md#the-secured-deployment)** \
than LMCache's controller.
{wrapper}
No benchmark uses a GPU. All processes, including the load generator, share two cores, and the machine varies between benchmarks, so ratios
mean more than absolute figures. The [detailed results](../bench/RESULTS.md) have all figures, also for overload and reads from peers, and the method.
"""

MP_SUMMARY = """
## MP servers

{routing}
The [detailed results](../bench/RESULTS.md) also cover the cost of a request, restarts, storage limits and throughput.
"""

DETAILS_INTRO = """# Detailed benchmark results

The manual has a [summary](../docs/benchmarks.md), and the [method](#method) is at the end. From [Cost of a request](#cost-of-a-request)
on, this page is about MP servers. Their routing fleet has no P2P, and their restart fleet no disks, so do not add up those gains.
"""

# New chunks per second that the mp-query benchmark offers.
INGEST_RATES = (10_000, 25_000, 50_000)


def query_row_name(offered_rate: int) -> str:
    """Returns the name of a latency row of the mp-query benchmark in benchmarks.json."""
    return f"POST /query at 500/s with {offered_rate:,} new chunks/s and their token IDs: p99"


def achieved_rate_row_name(offered_rate: int) -> str:
    """Returns the name of an ingest rate row of the mp-query benchmark in benchmarks.json."""
    return f"new chunks accepted during these queries, of {offered_rate:,}/s offered"


def ingest_row_name(replicas: int, ranks: int) -> str:
    """Returns the name of a row of the mp-reports benchmark in benchmarks.json."""
    return f"POST /events with all token IDs kept, replicas: {replicas}, ranks: {ranks}"


ENGINE_EVENTS_ROW = "events taken in for a minute, 1000 lookups/s beside them, three replicas"

# Each table row is (leg, name of the row in benchmarks.json, label on the page).
ENGINE_EVENTS = (
    ("events", ENGINE_EVENTS_ROW, "Cache events, with 1,000 lookups/s"),
    ("visibility", "admit at a follower until visible on all three, at 200 000 admits/s: p99",
     "Time until all replicas show an event, p99, at 200,000 stores/s"),
)
MP_EVENTS = (
    ("mp-reports", ingest_row_name(3, 1), "Cache events, 64 MP servers, 1 rank"),
    ("mp-reports", ingest_row_name(3, 8), "Cache events, 64 MP servers, 8 ranks"),
)
EVENTS_TITLE = "Event throughput with three replicas"
EVENTS_NOTES = """
Throughput is timed until all replicas have applied all events.
"""
MP_EVENTS_NOTES = """\
MP servers report each chunk with its 256 token IDs, for L1 and for L2, and every replica must keep them all.
"""

ONE_REPLICA = (
    ("query", "POST /query, 8192 tokens in JSON", "`POST /query`, 8,192 tokens (baseline: NVIDIA Dynamo's indexer)"),
    *(("mp-query", query_row_name(rate), f"`POST /query` latency, p99, at 500/s with {rate:,} new chunks/s")
      for rate in (INGEST_RATES[0], INGEST_RATES[-1])),
    ("mp-query", achieved_rate_row_name(INGEST_RATES[-1]), f"New chunks accepted, of these {INGEST_RATES[-1]:,}/s"),
)
ONE_REPLICA_NOTES = """
These figures are for a single-node cluster. In a larger one, each replica serves lookups from its own memory.
"""

# make bench does not run the benchmark of this section, so it is updated by hand.
FLEET_SIZE = """
## Resource usage

A single replica without TLS serves 16 simulated MP servers until a third of all chunks has been evicted, and publishes KV events to a router, which
sends a query for every 100 new chunks. The replica is then killed and restarted. Times vary by half or more between runs, and grow with
the number of servers. To provision a replica, use [Sizing](../docs/mp/sizing.md), which adds headroom, and the CPU time of replication and TLS.

| Cached chunks | 256,000 | 2,560,000 |
|---|---|---|
| Anonymous memory | 168 MiB | 949 MiB |
| Data directory | 545 MiB | 3,577 MiB |
| CPU time per new chunk, with its accesses, eviction and queries | 61 µs | 69 µs |
| Ready after `kill -9` | 1.1 s | 3.7 s |
| Until the router has the whole index again | 2.2 s | 21 s |

Command: `go test -run '^$' -bench FleetAtRealSize -benchtime 1x -timeout 2h ./tests/e2e -fleet-chunks 256000`. With
`-bench SnapshotInstallUnderMemoryLimit`, it checks that a follower can install a snapshot within the recommended memory.
"""

# Nor does it run this one.
LONG_COMMANDS = """
## Memory for long commands

Three replicas are limited to 1 GiB each, and each route gets 64 concurrent commands of a million tokens. All succeed or get `busy`, and the
leader does not change. Its anonymous memory peaks at 605 MiB for the controller, and at 675 MiB for the coordinator.

Command: `go test -run '^$' -bench LongCommandsUnderMemoryLimit -benchtime 1x -timeout 2h ./tests/e2e`
"""

# Nor this one.
PEER_READS = """
## Reads from peers

Three engines get 12 interleaved conversations of five turns, one request at a time, with and without
[reads from peers](../docs/in-process.md#sharing-between-engines). A conversation begins with about 2,000 tokens, and each turn adds about 200.
The table covers the follow-up turns, and the hit rate is the share of their tokens that vLLM or LMCache has cached. Each large CPU cache
holds all conversations, a small one holds a third, and vLLM's own cache is half as large.

| Routing | Hit rate, large caches | Hit rate, small caches | Time to first token, large caches (median / p90) |
|---|---|---|---|
| Session affinity | 91% | 89% | 217 / 297 ms |
| Round robin with reads | 88% | 78% | 281 / 367 ms |
| Round robin without reads | 46% | 30% | 692 / 1,641 ms |

Reads transfer only whole chunks, so they fall further behind session affinity with shorter conversations. They add 4.5 ms to the 229 ms
of a request of 518 tokens that misses everywhere (the median of 300 pairs, with a 95% confidence interval of 0.1 to 8.4 ms).

The engines ran vLLM 0.33 with two layers of SmolLM2-135M, on two cores of an AMD EPYC, and read over loopback TCP with NIXL as released.
**A CPU computes far more slowly than a GPU, so the times do not carry over.**

Command: `make interop-vllm PART=round-robin`
"""

FAILOVER_ROW = ("failover", "kill -9 of the leader, until a mutation is taken again: p50")
FREEZE_ROW = ("failover", "SIGSTOP of the leader, until a write succeeds: p50")
FAILOVER = """
## Failover time

Failover time is how long writes wait after the leader of three replicas fails. Lookups on the other replicas are not interrupted.

| Failure | Median of 20 runs |
|---|---|
| The leader's process crashes (`kill -9`) | {crash} |
| The leader stops responding (`SIGSTOP`), as when its machine is lost, so the followers wait for the \
[election timeout](reference/configuration.md#election-timeout) | {freeze} |

Command: `make bench LEGS=failover`
"""

SHOWN = (*ENGINE_EVENTS, *MP_EVENTS, *ONE_REPLICA, (*FAILOVER_ROW, "Failover time"))


# Names of the rows of the vllm benchmark in benchmarks.json.
VLLM_REQUESTS = "chat requests compared with POST /query"
VLLM_EXACT = "predictions equal to cached_tokens"
VLLM_LAST_BLOCK = "predictions that differ by the recomputed last block"
VLLM_P2P_HITS = "predictions that differ by a P2P hit"

VLLM = """
## Predicted hits with real engines

Two vLLM engines with MP servers run on the CPU in the [documented setup](../docs/mp/vllm.md).
The benchmark compares `POST /query` with the `cached_tokens`
that the engine reports, over {requests} chat requests with evictions, two tenants and a restarted MP server. The prediction was exact
for {exact} requests. The others differed by the [recomputed last block](../docs/mp/vllm.md#predicted-and-actual-hits) ({last_block}) or by a
P2P hit ({p2p_hits}).

Command: `make bench LEGS=vllm VLLM=/path/to/vllm`
"""

METHOD = """
## Method

The machines are virtual, with an AMD EPYC or an Intel Xeon. Comparisons with LMCache run on the same machine under the
same load, one after the other. Unless a section says otherwise, replicas use neither TLS nor API tokens.
They have the default settings, except that the MP benchmarks set `--instance-timeout 3600`,
the cost of a request and both benchmarks of commands are measured with `--raft-multiplier 5`, and
the visibility and failover benchmarks set `--chunk-size 16 --hash builtin@0`.

`make bench` regenerates both pages. [benchmarks.json](../docs/benchmarks.json) has further results, and the date, machine, versions and exact
commands of each run. `python3 bench/document.py` prints them all.
"""


def load(path):
    if not os.path.exists(path):
        return {}
    with open(path) as f:
        return json.load(f)


def save(path, legs):
    with open(path, "w") as f:
        json.dump(legs, f, indent=1)
        f.write("\n")
    for page, text in pages(legs).items():
        with open(page, "w") as f:
            f.write(text)
    for quoting_page, figures in quoted_figures(legs).items():
        with open(quoting_page) as f:
            text = with_figures(f.read(), figures)
        with open(quoting_page, "w") as f:
            f.write(text)


def quoted_figures(legs: dict[str, Any]) -> dict[str, dict[str, str]]:
    """Returns the figures that other pages quote, by page and by section of the benchmarks."""
    leg, what = FREEZE_ROW
    headlines = {
        "failover-time": f"{document_routing.by_name(legs[leg])[what]:.1f} seconds",
        "the-secured-deployment": document_secured.lookup_gain(legs["secured"]),
        "command-latency": document_commands.short_command_cost(legs["commands"]),
    }
    events = next(row for row in legs["events"]["rows"] if row["what"] == ENGINE_EVENTS_ROW)
    return {
        README: headlines,
        OVERVIEW: headlines | {
            "event-throughput-of-the-controller": f"{events['ours'] / events['lmcache']:.1f} times as many cache events",
        } | document_production_stack.quoted_figures(legs["production-stack"]),
        SIZING: {"command-throughput": document_pins.quoted_rate(legs["pins"])},
        MP_OVERVIEW: {
            "cache-hit-rate-during-a-rolling-restart": document_restarts.hold_gain(legs["restarts"]),
            "storage-limit": document_storage.largest_excess(legs["storage"]),
            "routing-with-real-routers": document_routing.rollout_gain(legs["routers"]).average,
        },
    }


def with_figures(text: str, figures: dict[str, str]) -> str:
    """Returns a page with its figures updated. Each is the text of a link to its section."""
    for section, figure in figures.items():
        text, count = re.subn(rf"\[[^][]*\](?=\([\w./]*(?:benchmarks|RESULTS)\.md#{section}\))", f"[{figure}]", text)
        if count != 1:
            raise ValueError(f"the page has {count} links to the section {section}, want 1")
    return text


def pages(legs: dict[str, Any]) -> dict[str, str]:
    """Returns the text of both pages by their paths. They omit what was not measured."""
    named = {(name, row["what"]): row for name, leg in legs.items() for row in leg["rows"]}

    def of(leg: str, write: Callable[..., str], *formats: Callable[..., str]) -> str:
        return write(legs[leg], *formats) if leg in legs else ""

    main = [
        INTRO.format(pins=of("pins", document_pins.conclusion), commands=of("commands", document_commands.conclusion),
                     secured=of("secured", document_secured.conclusion),
                     wrapper=of("production-stack", document_production_stack.conclusion)),
        of("production-stack", document_production_stack.section),
        failover(named),
        MP_SUMMARY.format(routing=of("routers", document_routing.conclusion)),
    ]
    details = [
        DETAILS_INTRO,
        of("secured", document_secured.section, value),
        of("pins", document_pins.section),
        of("overload", document_overload.section),
        of("commands", document_commands.section),
        comparison("Event throughput of the controller", ENGINE_EVENTS, named) + EVENTS_NOTES,
        PEER_READS,
        of("long-lookups", document_traffic.long_lookups),
        LONG_COMMANDS,
        of("production-stack", document_production_stack.details),
        of("production-stack-cpu", document_production_stack.cpu_section),
        of("secured-traces", document_traffic.section, number),
        of("server-costs", document_server.section, value),
        of("routers", document_routing.routers_section),
        of("trace", document_routing.trace_section),
        of("vllm", real_engines),
        of("restarts", document_restarts.restarts),
        of("storage", document_storage.section),
        comparison(EVENTS_TITLE, MP_EVENTS, named) + EVENTS_NOTES + MP_EVENTS_NOTES,
        comparison("Lookup throughput", ONE_REPLICA, named) + ONE_REPLICA_NOTES,
        FLEET_SIZE,
        METHOD,
    ]
    return {PAGE: "".join(main), DETAILS_PAGE: "".join(details)}


def failover(named: dict[tuple[str, str], Any]) -> str:
    if FAILOVER_ROW not in named:
        return ""
    return FAILOVER.format(crash=value(named[FAILOVER_ROW]["ours"], "s"), freeze=value(named.get(FREEZE_ROW, {}).get("ours"), "s"))


def comparison(title: str, rows: tuple[tuple[str, str, str], ...], named: dict[tuple[str, str], Any]) -> str:
    """Returns a section that compares LMCache with kvctrl. Rows that were not measured are omitted."""
    lines = ["", f"## {title}", "", "| Measurement | LMCache | kvctrl | Ratio | `make bench` |", "|---|---|---|---|---|"]
    lines += ["| " + " | ".join([label, *figures(named[leg, what]), f"`LEGS={leg}`"]) + " |"
              for leg, what, label in rows if (leg, what) in named]
    return "\n".join(lines) + "\n"


def ttft_row_name(setup: str, policy: str, statistic: str) -> str:
    """Returns the name of a time-to-first-token row of the vllm benchmark in benchmarks.json."""
    return f"follow-up turns {setup}, {policy}: {statistic}"


def real_engines(leg: dict[str, Any]) -> str:
    """Returns the section about the benchmark with real vLLM engines."""
    rows = {row["what"]: row for row in leg["rows"]}
    return VLLM.format(
        requests=rows[VLLM_REQUESTS]["ours"],
        exact=rows[VLLM_EXACT]["ours"],
        last_block=rows[VLLM_LAST_BLOCK]["ours"],
        p2p_hits=rows[VLLM_P2P_HITS]["ours"],
    )


def table(legs, baseline="LMCache"):
    """Returns all rows, with what was aimed at."""
    rows = [(row, leg["date"]) for leg in legs.values() for row in leg["rows"]]
    # Those of the controller come first. Legs keep their order within a target.
    rows.sort(key=lambda pair: ("PCR".index(pair[0]["target"][0]), int(pair[0]["target"][1:])))
    lines = [f"| target | what | {baseline} | kvctrl | ratio | wanted | reached | measured |",
             "|---|---|---|---|---|---|---|---|"]
    for row, date in rows:
        reached = {True: "yes", False: "**no**", None: "-"}[row["reached"]]
        lines.append("| " + " | ".join([row["target"], row["what"], *figures(row), row["want"], reached, date]) + " |")
    return "\n".join(lines) + "\n"


def figures(row):
    """Returns LMCache's value, ours, and the ratio."""
    unit, ours, theirs = row["unit"], row["ours"], row["lmcache"]
    return [value(theirs, unit), value(ours, unit), f"{number(ours / theirs)}x" if ours is not None and theirs else "-"]


def value(v, unit):
    return "-" if v is None else number(v) + (unit if unit in ("", "%", "/s") else f" {unit}")


def number(v):
    """Formats a number with three significant digits and a comma between thousands."""
    rounded = float(f"{v:.3g}")
    return f"{rounded:,.0f}" if abs(rounded) >= 1000 else f"{rounded:g}"


if __name__ == "__main__":
    save(RESULTS, load(RESULTS))
    print(table(load(RESULTS)), end="")
