"""The section of docs/benchmarks.md about the production-stack wrapper."""

from statistics import fmean, median
from typing import Any, NamedTuple

from document_routing import by_name


class Workload(NamedTuple):
    name: str
    cache: str  # a key of CPU_GIB
    sample: str  # TRAFFIC:LOAD for routerbench's -samples, or the name of a generator in stack_traffic.py
    chunk_tokens: int
    warm_up_minutes: int
    minutes: int  # the measured time, which follows the warm-up
    samples: int  # the number of seeds


class Situation(NamedTuple):
    """What happens to the fleet during a run."""

    label: str
    run_fields: dict[str, Any]  # fields of stack_replay.Run


class Case(NamedTuple):
    """A row of a table."""

    workload: Workload
    routers: str  # a key of ROUTERS
    situation: str = "steady"  # a key of SITUATIONS
    sessions: bool = False  # Clients send session IDs.

    @property
    def policies(self) -> tuple[str, ...]:
        """Returns the policies that are measured, beginning with the wrapper."""
        if self.sessions:
            return "wrapper", "session"
        if self.situation in CLIENTS:
            return ("wrapper",)
        if self in STEADY:
            return "wrapper", "history", "roundrobin"
        return "wrapper", "roundrobin"

    def __str__(self) -> str:
        parts = [self.workload.name, f"{self.workload.cache} cache"]
        if label := SITUATIONS[self.situation].label:
            parts.append(label.lower())
        parts.append("three routers" if self.routers == "three" else f"{self.routers} router")
        if self.sessions:
            parts.append("with session IDs")
        return ", ".join(parts)


CPU_GIB = {"small": 5, "large": 160}  # LMCache's default, and the guide's setting

# The fields of stack_replay.Run for each setup of the routers.
ROUTERS: dict[str, dict[str, Any]] = {"one": {}, "three": {"routers": 3}, "restarted": {"restart": True}}
SITUATIONS = {
    "steady": Situation("", {}),
    "responses": Situation("Responses API", {"api": "/v1/responses"}),
    "join": Situation("An engine joins", {"event": "join", "timeout": 60}),
    "drain": Situation("An engine drains", {"event": "drain", "timeout": 60}),
    "crash": Situation("An engine crashes", {"event": "crash", "timeout": 60}),
    "refuse": Situation("An engine refuses", {"event": "refuse", "timeout": 60}),
    "hang": Situation("An engine hangs", {"event": "hang", "timeout": 30}),
    "failing": Situation("A client fails everywhere", {"client": "failing"}),
    "job": Situation("A batch job does not stream", {"client": "job"}),
}
CLIENTS = "failing", "job"  # the situations in which another client shares the fleet

# The workloads that routerbench writes to files.
CODING = Workload("Coding", cache="large", sample="agents:0.2", chunk_tokens=1024, warm_up_minutes=15, minutes=20, samples=5)
CODING_SMALL_CACHE = CODING._replace(cache="small", sample="agents:0.06", samples=25)  # Its samples vary the most.
CHATS = Workload("Mooncake's chats", cache="large", sample="chat:0.75", chunk_tokens=512, warm_up_minutes=15, minutes=10, samples=1)
SHORT_CHATS = Workload("Short chats", cache="large", sample="short:0.5", chunk_tokens=256, warm_up_minutes=15, minutes=2, samples=1)
WORKLOADS = (CODING, CODING_SMALL_CACHE, CHATS, CHATS._replace(cache="small"), SHORT_CHATS, SHORT_CHATS._replace(cache="small"))

# The workloads that stack_traffic.py generates.
ASSISTANT = Workload("Assistant", cache="large", sample="assistant", chunk_tokens=256, warm_up_minutes=3, minutes=5, samples=1)
DOCUMENTS = Workload("Documents", cache="large", sample="documents", chunk_tokens=256, warm_up_minutes=5, minutes=5, samples=1)

# The first table, in which all engines keep serving.
STEADY = [Case(workload, routers) for workload in WORKLOADS for routers in ROUTERS]
STEADY += [Case(workload, routers) for workload in (ASSISTANT, DOCUMENTS) for routers in ("one", "three")]
WITH_IDS = [case._replace(sessions=True) for case in STEADY]

# The second table.
EVENTS = [Case(ASSISTANT, routers, event) for event in ("join", "drain", "crash", "refuse", "hang") for routers in ("one", "three")]
EVENTS += [Case(CODING, "one", situation) for situation in ("drain", "hang", "responses")]

# The third table, which compares each of these cases with the same case beside another client.
UNDISTURBED = [Case(CODING, "one"), Case(SHORT_CHATS, "one"), Case(SHORT_CHATS, "three")]

COMPARED = STEADY + WITH_IDS + EVENTS  # the cases that are also measured with other policies
CASES = COMPARED + [case._replace(situation=client) for case in UNDISTURBED for client in CLIENTS]
AFTERMATH_MINUTES = 5  # the most that is measured after a restart or an event
PROMPT_SIZES = (2000, 30_000)
TOLERANCE = 1.1  # The wrapper counts as behind if its figure exceeds another policy's by more than this factor.
NAMES = {"history": "history alone", "roundrobin": "round robin", "session": "session affinity"}

CONCLUSION = """\
- **[Routing](#routing-with-production-stack) gains most with several routers.**
  A single router that never restarts gains little or nothing over its history, and its p90 can be [{loss}](#where-the-wrapper-is-behind).
"""

SECTION = """
## Routing with production-stack

This benchmark compares [kvctrl's wrapper](routing.md#production-stack) with three routers that have no kvctrl. One applies the wrapper's cost
function to its own **history** alone. The others are production-stack's round robin, and its session affinity, which needs session IDs.

On the coding sessions with the large cache and three routers, the wrapper's p90 time to first token is {affinity} than with session
affinity. It is {history} than with history alone, which overloads the fleet, so that its samples range from {overloaded}.
In the five minutes after a single router's restart, it is {restarted} than with history alone, but {restarted_affinity} than with session affinity.

The engines are [simulated](../bench/RESULTS.md#the-simulation).

### Where the wrapper is behind

Where the index adds nothing, as with one router, the wrapper is behind history alone by the time that it waits for the prompt's tokens. That
matters most for long prompts that are almost entirely cached. The
[detailed results](../bench/RESULTS.md#routing-with-production-stack) list every case in which it is behind an alternative.
"""

DETAILS = """
## Routing with production-stack

These are the figures behind the [summary](../docs/benchmarks.md#routing-with-production-stack).

The first table shows the p90 time to first token, and the token hit rate. Clients send session IDs only in its last two columns.

| Traffic and CPU cache | Routers | Wrapper | History alone | Round robin | Wrapper with IDs | Session affinity |
|---|---|---|---|---|---|---|
{steady}

The second table shows what happens when one of the engines changes. After the p90 of the served requests come the share of requests that
failed all three of the client's attempts, and the share that failed the first. For a new engine, it gives its share of the first minute's requests.

| Traffic | Event | Routers | Wrapper | Round robin |
|---|---|---|---|---|
{events}

The third table shows the p90 and the hit rate with the wrapper, while another client shares the fleet. Its own requests are not counted.

| Traffic | Routers | No other client | One whose requests fail | A batch job without streaming |
|---|---|---|---|---|
{clients}

The coding figures are medians over {large_samples} samples, or {small_samples} with the small cache, and failures are means.
These samples differ widely, so the wrapper's p90 is followed by its range. The other workloads have one sample each. The wrapper was tuned
on other samples.{unmeasured}{notes}

{misses}

### The simulation

**Traffic.** The two public traces are those of the [benchmark with other routers](#routing-with-real-routers), and the rest
is generated. Several routers get requests at random.

| Traffic | Description | Warm-up and measurement |
|---|---|---|
| Coding | A public trace | 15 and 20 minutes |
| Mooncake's chats | A public trace | 15 and 10 |
| Short chats | A system prompt of 1,024 tokens, and one to five turns of 100 to 1,500, 20 s apart | 15 and 2 |
| Assistant | A system prompt of 16,384 tokens, and one to six such turns, with a median pause of 30 s. It uses all four APIs | 3 and 5 |
| Documents | Single questions about 300 documents of 8,192 tokens, after a worked example | 5 and 5 |

**Events** begin after the warm-up, and the next five minutes are measured. A draining engine returns 500 for 30 s, and is then down for a minute, as
is one that crashes. A refusing engine returns 503 for two minutes, and a hung one is restarted after 150 s. The router fails over once, as in the
guide. Clients wait 60 s for a first token, or 30 s in the case of the hang.

**Other clients** send unique prompts of 1,024 tokens. One sends a request every second, which gets 500 from every engine. The job sends
48 at once every minute, whose answers take 20 s. It is interrupted after 10 s, and restarted 5 s later.

**Fleet.** Four simulated engines stand for an 8B model on 80 GB GPUs, with the engine plugin. Each caches 448,000 tokens on its GPU. Its CPU cache is
either LMCache's default of 5 GiB (41,000 tokens) or the guide's 160 GiB (1.3 million), and both caches evict the least recently used chunks. An
engine prefills 10,000 tokens per second, one prompt at a time, and loads 150,000 from the CPU cache. It then streams the response for 5 s, which
takes 1/64 of its capacity.

**Method.** The wrapper, the router's two policies and its request statistics are the real code, from production-stack a6c01db0. They run in
virtual time, without the router's HTTP server. The index is simulated, and shows the CPU caches without delay. Every call of the wrapper takes
1 ms. Tokenizing takes 7 ms per 1,000 tokens, as it did in vLLM 0.33, and a request that is looked up pays for it twice.

Command: `make bench LEGS=production-stack TRACE=FILE AGENT_TRACE='traces/*.json' PRODUCTION_STACK=venv/bin/python`
"""

CPU = """
### The router's CPU time

The real router gets new chats, eight at a time, and the wrapper looks up every one. The engines and kvctrl are mocks without TLS. They respond
at once and in one piece, so the router has none of its usual work of streaming.{notes}

| Prompt | `session` logic | Wrapper | Ratio |
|---|---|---|---|
{rows}

Command: `make bench LEGS=production-stack-cpu PRODUCTION_STACK=venv/bin/python`
"""


def row_name(case: Case, policy: str, seed: int, figure: str) -> str:
    workload = case.workload
    setup = f"{policy}+ids" if case.sessions else policy
    return f"{workload.sample}/{workload.cache}/{case.situation}/{case.routers}/{setup}: {figure}, seed {seed}"


def cpu_row_name(logic: str, prompt_tokens: int) -> str:
    return f"the router's CPU time for {prompt_tokens:,} tokens, {logic}"


class Results:
    """The recorded figures, and the tables and phrases that are made from them."""

    def __init__(self, leg: dict[str, Any]) -> None:
        self._rows = by_name(leg)

    def samples(self, case: Case, policy: str, figure: str = "wait_p90_seconds") -> list[float]:
        return [self._rows[row_name(case, policy, seed, figure)] for seed in self.seeds(case)]

    def seeds(self, case: Case) -> list[int]:
        """Returns the samples that were measured. A run may have been cut short."""
        planned = range(1, 1 + case.workload.samples)
        return [seed for seed in planned if row_name(case, "wrapper", seed, "wait_p90_seconds") in self._rows]

    def measured(self, cases: list[Case]) -> list[Case]:
        return [case for case in cases if self.seeds(case)]

    def p90(self, case: Case, policy: str) -> float:
        return median(self.samples(case, policy))

    def failed(self, case: Case, policy: str) -> float:
        return fmean(self.samples(case, policy, "failed")) if case in EVENTS else 0

    def gain(self, routers: str, policy: str) -> str:
        """Compares the wrapper with another policy on the coding sessions. Only session affinity gets session IDs."""
        case = Case(CODING, routers)
        rival = case._replace(sessions=True) if policy == "session" else case
        ratio = self.p90(rival, policy) / self.p90(case, "wrapper")
        return f"{ratio:.1f} times lower" if ratio >= 1 else f"{1 / ratio:.1f} times higher"

    def loss(self) -> str:
        """Says how far one router is behind its history alone, at worst."""
        cases = [case for case in self.measured(STEADY) if case.routers == "one"]
        ratio = max(self.p90(case, "wrapper") / self.p90(case, "history") for case in cases)
        return f"up to {ratio - 1:.0%} higher"

    def misses(self) -> str:
        """Names the cases in which the wrapper is more than 10% behind another policy, or behind itself without session IDs."""
        shortfalls = {case: self._shortfalls(case) for case in self.measured(COMPARED)}
        lines = [f"\n- {case}: {'; '.join(found)}" for case, found in shortfalls.items() if found]
        summary = (f"In {len(shortfalls) - len(lines)} of {len(shortfalls)} cases, the wrapper's p90 and failures are at most 10% worse than "
                   "the best alternative's, including its own without session IDs.")
        return summary + (" The others are:\n" + "".join(lines) if lines else "")

    def unmeasured(self) -> str:
        names = dict.fromkeys(case.workload.name for case in CASES if not self.seeds(case))
        return f" This run lacks the following traffic: {', '.join(names)}." if names else ""

    def steady_table(self) -> str:
        lines = []
        for case in self.measured(STEADY):
            workload, traffic = case.workload, ""
            if case.routers == "one":  # Only the first row of a workload names it.
                rate = median(self.samples(case, "wrapper", "requests_per_second"))
                traffic = f"{workload.name}, {rate:.1f} requests/s, {CPU_GIB[workload.cache]} GiB"
            with_ids = case._replace(sessions=True)
            cells = [self._wait_and_hits(case, policy) for policy in case.policies]
            cells += [self._wait_and_hits(with_ids, policy) for policy in with_ids.policies]
            lines.append(f"| {traffic} | {case.routers.capitalize()} | {' | '.join(cells)} |")
        return "\n".join(lines)

    def events_table(self) -> str:
        lines = []
        for case in self.measured(EVENTS):
            cells = [f"{self._wait(case, policy)}, {self._outcome(case, policy)}" for policy in case.policies]
            heading = "| | |"
            if case.routers == "one":  # Only the first row of an event names it.
                heading = f"| {case.workload.name} | {SITUATIONS[case.situation].label} |"
            lines.append(f"{heading} {case.routers.capitalize()} | {' | '.join(cells)} |")
        return "\n".join(lines)

    def clients_table(self) -> str:
        lines = []
        for case in self.measured(UNDISTURBED):
            cells = [self._wait_and_hits(case._replace(situation=situation), "wrapper") for situation in ("steady", *CLIENTS)]
            lines.append(f"| {case.workload.name} | {case.routers.capitalize()} | {' | '.join(cells)} |")
        return "\n".join(lines)

    def _shortfalls(self, case: Case) -> list[str]:
        """Returns a phrase if the wrapper is behind in its p90, and another if it is behind in its failures."""
        phrases = [self._wait_shortfall(case), self._failure_shortfall(case)]
        return [phrase for phrase in phrases if phrase]

    def _wait_shortfall(self, case: Case) -> str:
        ours = self.p90(case, "wrapper")
        rivals = {f"with {NAMES[policy]}": self.p90(case, policy) for policy in case.policies[1:]}
        if case.sessions:
            rivals["without them"] = self.p90(case._replace(sessions=False), "wrapper")
        behind = [f"{ours / p90 - 1:.0%} higher than {name}" for name, p90 in rivals.items() if ours > TOLERANCE * p90]
        return "the p90 is " + ", and ".join(behind) if behind else ""

    def _failure_shortfall(self, case: Case) -> str:
        safest = min(case.policies[1:], key=lambda policy: self.failed(case, policy))
        ours = self.failed(case, "wrapper")
        theirs = self.failed(case, safest)
        if ours > TOLERANCE * theirs:
            return f"{ours:.2g}% fail, against {theirs:.2g}% with {NAMES[safest]}"
        return ""

    def _wait(self, case: Case, policy: str) -> str:
        waits = self.samples(case, policy)
        text = f"{median(waits):.3g} s"
        if policy == "wrapper" and len(waits) > 2:
            text += f" ({min(waits):.3g} to {max(waits):.3g})"
        return text

    def _wait_and_hits(self, case: Case, policy: str) -> str:
        return f"{self._wait(case, policy)}, {median(self.samples(case, policy, 'hit_rate')):.0f}%"

    def _outcome(self, case: Case, policy: str) -> str:
        if case.situation == "join":
            return f"share {median(self.samples(case, policy, 'first_engine_share')):.0f}%"
        return f"{self.failed(case, policy):.1f}%, {fmean(self.samples(case, policy, 'retried')):.1f}%"


def conclusion(leg: dict[str, Any]) -> str:
    return CONCLUSION.format(loss=Results(leg).loss())


def quoted_figures(leg: dict[str, Any]) -> dict[str, str]:
    """Returns the figures that the overview quotes, by section."""
    results = Results(leg)
    gains = f"{results.gain('three', 'history')} than with history alone, and {results.gain('three', 'session')} than with session affinity"
    return {"routing-with-production-stack": gains, "where-the-wrapper-is-behind": results.loss()}


def section(leg: dict[str, Any]) -> str:
    results = Results(leg)
    overloaded = results.samples(Case(CODING, "three"), "history")
    return SECTION.format(
        history=results.gain("three", "history"),
        affinity=results.gain("three", "session"),
        overloaded=f"{min(overloaded):.0f} to {max(overloaded):.0f} s",
        restarted=results.gain("restarted", "history"),
        restarted_affinity=results.gain("restarted", "session"),
    )


def details(leg: dict[str, Any]) -> str:
    results = Results(leg)
    return DETAILS.format(
        steady=results.steady_table(),
        events=results.events_table(),
        clients=results.clients_table(),
        notes="".join(f"\n\n{note}" for note in leg["notes"]),
        large_samples=len(results.seeds(Case(CODING, "one"))),
        small_samples=len(results.seeds(Case(CODING_SMALL_CACHE, "one"))),
        unmeasured=results.unmeasured(),
        misses=results.misses(),
    )


def cpu_section(leg: dict[str, Any]) -> str:
    found, rows = by_name(leg), []
    for size in PROMPT_SIZES:
        theirs, ours = (found[cpu_row_name(logic, size)] for logic in ("session", "kvaware"))
        rows.append(f"| {size:,} tokens | {theirs:.1f} ms | {ours:.1f} ms | {ours / theirs:.1f} |")
    return CPU.format(rows="\n".join(rows), notes="".join(f" {note}" for note in leg["notes"]))
