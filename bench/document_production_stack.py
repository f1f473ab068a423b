"""The section of docs/benchmarks.md about the production-stack wrapper."""

from statistics import fmean, median
from typing import Any, NamedTuple

from document_routing import by_name


class Workload(NamedTuple):
    name: str
    cache: str  # a key of CPU_GIB
    sample: str  # the traffic and the load for routerbench, or a generator of stack_traffic.py
    chunk_tokens: int  # of this traffic
    warm_up_minutes: int
    minutes: int  # that are measured
    samples: int


class Case(NamedTuple):
    """A row of a table."""

    workload: Workload
    routers: str  # a key of ROUTERS
    situation: str = "steady"  # a key of SITUATIONS
    sessions: bool = False

    @property
    def policies(self) -> tuple[str, ...]:
        """Returns the policies that are measured, beginning with the three wrappers."""
        if self.sessions:
            return *WRAPPERS, "session"
        return (*WRAPPERS, "history", "roundrobin") if self in STEADY else (*WRAPPERS, "roundrobin")

    @property
    def columns(self) -> list[str]:
        """Returns the policies that the tables show."""
        return [policy for policy in self.policies if policy not in EARLIER]

    def __str__(self) -> str:
        parts = [self.workload.name, f"{self.workload.cache} cache", SITUATIONS[self.situation][0].lower(),
                 f"{self.routers} router{'s' * (self.routers == 'three')}", "with session IDs" * self.sessions]
        return ", ".join(filter(None, parts))


EARLIER = {"0.11.0": "dc575ada", "0.10.0": "375511ba"}  # the commits of the earlier wrappers
WRAPPERS = "wrapper", *EARLIER
CPU_GIB = {"small": 5, "large": 160}  # LMCache's default, and the guide's setting
# The fields of stack_replay.Run for each part of a case.
ROUTERS: dict[str, dict[str, Any]] = {"one": {}, "three": {"routers": 3}, "restarted": {"restart": True}}
IMPATIENT = {"timeout": 60}
SITUATIONS: dict[str, tuple[str, dict[str, Any]]] = {
    "steady": ("", {}),
    "responses": ("Responses API", {"api": "/v1/responses"}),
    "join": ("An engine joins", {"event": "join", **IMPATIENT}),
    "drain": ("An engine drains", {"event": "drain", **IMPATIENT}),
    "crash": ("An engine crashes", {"event": "crash", **IMPATIENT}),
    "refuse": ("An engine refuses", {"event": "refuse", **IMPATIENT}),
    "hang": ("An engine hangs", {"event": "hang", **IMPATIENT, "timeout": 30}),
}

CODING = Workload("Coding", "large", "agents:0.2", 1024, 15, 20, 5)
ASSISTANT = Workload("Assistant", "large", "assistant", 256, 3, 5, 1)
DOCUMENTS = Workload("Documents", "large", "documents", 256, 5, 5, 1)
WORKLOADS = (
    CODING,
    Workload("Coding", "small", "agents:0.06", 1024, 15, 20, 25),  # These vary the most.
    *(Workload("Mooncake's chats", cache, "chat:0.75", 512, 15, 10, 1) for cache in ("large", "small")),
    *(Workload("Short chats", cache, "short:0.5", 256, 15, 2, 1) for cache in ("large", "small")),
)
STEADY = [Case(workload, routers) for workload in WORKLOADS for routers in ROUTERS]
STEADY += [Case(workload, routers) for workload in (ASSISTANT, DOCUMENTS) for routers in ("one", "three")]
WITH_IDS = [case._replace(sessions=True) for case in STEADY]
EVENTS = [Case(ASSISTANT, routers, event) for event in ("join", "drain", "crash", "refuse", "hang") for routers in ("one", "three")]
EVENTS += [Case(CODING, "one", situation) for situation in ("drain", "hang", "responses")]
CASES = STEADY + WITH_IDS + EVENTS
AFTERMATH_MINUTES = 5  # the most that is measured after a restart or an event
PROMPT_SIZES = (2000, 30_000)
TOLERANCE = 1.1
NAMES = {"history": "history alone", "roundrobin": "round robin", "session": "session affinity"}

SECTION = """
## Routing with production-stack

This benchmark compares [kvctrl's wrapper](routing.md#production-stack) with a router that has no kvctrl. The strongest such router
applies the wrapper's cost function to its own **history** alone. The others are production-stack's round robin and session affinity.
The wrappers of 0.11.0 and 0.10.0 run too, and [benchmarks.json](benchmarks.json) has their figures.

On the coding sessions with the large cache, the wrapper's p90 time to first token is {three} than with history alone
if there are three routers, and {restarted} in the five minutes after a router's restart. Where the index adds nothing, the wrapper is
behind by the time that it waits for the prompt's tokens, which matters most for long prompts that are almost entirely cached.

{misses}

The first table shows the p90 time to first token, and the token hit rate. Clients send session IDs only in its last two columns.

| Traffic and CPU cache | Routers | Wrapper | History alone | Round robin | Wrapper with IDs | Session affinity |
|---|---|---|---|---|---|---|
{steady}

The second table shows what happens when one of the engines changes. After the p90 of the served requests come the share of requests that
failed all three of the client's attempts, and the share that failed the first. For a new engine, it gives its share of the first minute's requests.

| Traffic | Event | Routers | Wrapper | Round robin |
|---|---|---|---|---|
{events}

The coding figures are medians over {large_samples} samples, or {small_samples} with the small cache, and failures are means.
These samples differ widely, so the wrapper's p90 is followed by its range. The other workloads have one sample each. The wrapper was tuned
on other samples.{unmeasured}

**Traffic.** The two public traces are those of the [benchmark with other routers](#routing-with-real-routers), and the rest is generated. Several
routers get requests at random.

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

**Fleet.** Four simulated engines stand for an 8B model on 80 GB GPUs, with the engine plugin. Each caches 448,000 tokens on its GPU. Its CPU cache is
either LMCache's default of 5 GiB (41,000 tokens) or the guide's 160 GiB (1.3 million), and both caches evict the least recently used chunks. An
engine prefills 10,000 tokens per second, one prompt at a time, and loads 150,000 from the CPU cache. It then streams the response for 5 s, which
takes 1/64 of its capacity. Without streaming, a router cannot tell a waiting request from a running one, and balances less well.

**Method.** The wrappers, the router's two policies and its request statistics are the real code, from production-stack a6c01db0. They run in
virtual time, without the router's HTTP server. The index is simulated, and shows the CPU caches without delay. Every call of the wrapper takes
1 ms. Tokenizing takes 7 ms per 1,000 tokens, as it did in vLLM 0.33, and a request that is looked up pays for it twice.

Command: `make bench LEGS=production-stack TRACE=FILE AGENT_TRACE='traces/*.json' PRODUCTION_STACK=venv/bin/python`
"""

CPU = """
### The router's CPU time

The real router gets new chats, eight at a time, and the wrapper looks up every one. The engines and kvctrl are mocks without TLS. They respond
at once and in one piece, so the router has none of its usual work of streaming.

| Prompt | `session` logic | Wrapper | Ratio |
|---|---|---|---|
{rows}

Command: `make bench LEGS=production-stack-cpu PRODUCTION_STACK=venv/bin/python`
"""


def row_name(case: Case, policy: str, seed: int, figure: str) -> str:
    workload = case.workload
    return f"{workload.sample}/{workload.cache}/{case.situation}/{case.routers}/{policy}{'+ids' * case.sessions}: {figure}, seed {seed}"


def cpu_row_name(logic: str, prompt_tokens: int) -> str:
    return f"the router's CPU time for {prompt_tokens:,} tokens, {logic}"


class Results:
    def __init__(self, leg: dict[str, Any]) -> None:
        self._rows = by_name(leg)

    def samples(self, case: Case, policy: str, figure: str = "wait_p90_seconds") -> list[float]:
        return [self._rows[row_name(case, policy, seed, figure)] for seed in self.seeds(case)]

    def seeds(self, case: Case) -> list[int]:
        """Returns the samples that were measured. A run may have been cut short."""
        return [seed for seed in range(1, 1 + case.workload.samples) if row_name(case, "wrapper", seed, "wait_p90_seconds") in self._rows]

    def measured(self, cases: list[Case]) -> list[Case]:
        return [case for case in cases if self.seeds(case)]

    def p90(self, case: Case, policy: str) -> float:
        return median(self.samples(case, policy))

    def failed(self, case: Case, policy: str) -> float:
        return fmean(self.samples(case, policy, "failed")) if case in EVENTS else 0

    def gain(self, routers: str) -> str:
        """Compares the wrapper with history alone, on the coding sessions."""
        case = Case(CODING, routers)
        ratio = self.p90(case, "history") / self.p90(case, "wrapper")
        return f"{ratio:.1f} times lower" if ratio >= 1 else f"{1 / ratio:.1f} times higher"

    def misses(self) -> str:
        """Names the cases in which the wrapper is more than 10% behind another policy, or behind itself without session IDs."""
        shortfalls = {case: self._shortfalls(case) for case in self.measured(CASES)}
        lines = [f"\n- {case}: {'; '.join(found)}" for case, found in shortfalls.items() if found]
        summary = (f"In {len(shortfalls) - len(lines)} of {len(shortfalls)} cases, its p90 and its failures are within 10% of every alternative's, "
                   "or better, and session IDs cost at most 10%.")
        return summary + (" The others are:\n" + "".join(lines) if lines else "")

    def unmeasured(self) -> str:
        names = dict.fromkeys(case.workload.name for case in CASES if not self.seeds(case))
        return f" This run lacks the following traffic: {', '.join(names)}." if names else ""

    def steady_table(self) -> str:
        lines = []
        for case in self.measured(STEADY):
            workload, rate = case.workload, median(self.samples(case._replace(routers="one"), "wrapper", "requests_per_second"))
            traffic = f"{workload.name}, {rate:.1f} requests/s, {CPU_GIB[workload.cache]} GiB" if case.routers == "one" else ""
            cells = [f"{self._wait(shown, policy)}, {median(self.samples(shown, policy, 'hit_rate')):.0f}%"
                     for shown in (case, case._replace(sessions=True)) for policy in shown.columns]
            lines.append(f"| {traffic} | {case.routers.capitalize()} | {' | '.join(cells)} |")
        return "\n".join(lines)

    def events_table(self) -> str:
        lines = []
        for case in self.measured(EVENTS):
            cells = [f"{self._wait(case, policy)}, {self._outcome(case, policy)}" for policy in case.columns]
            event = f"{case.workload.name} | {SITUATIONS[case.situation][0]}" if case.routers == "one" else "|"
            lines.append(f"| {event} | {case.routers.capitalize()} | {' | '.join(cells)} |")
        return "\n".join(lines)

    def _shortfalls(self, case: Case) -> list[str]:
        ours, others = self.p90(case, "wrapper"), case.policies[1:]
        rivals = {f"with {NAMES.get(policy, policy)}": self.p90(case, policy) for policy in others}
        if case.sessions:
            rivals["without them"] = self.p90(case._replace(sessions=False), "wrapper")
        behind = [f"{ours / p90 - 1:.0%} higher than {name}" for name, p90 in rivals.items() if ours > TOLERANCE * p90]
        shortfalls = ["the p90 is " + ", and ".join(behind)] if behind else []
        safest = min(others, key=lambda policy: self.failed(case, policy))
        if self.failed(case, "wrapper") > TOLERANCE * self.failed(case, safest):
            shortfalls.append(f"{self.failed(case, 'wrapper'):.2g}% fail, against {self.failed(case, safest):.2g}% with {NAMES.get(safest, safest)}")
        return shortfalls

    def _wait(self, case: Case, policy: str) -> str:
        waits = self.samples(case, policy)
        return f"{median(waits):.3g} s" + (f" ({min(waits):.3g} to {max(waits):.3g})" if policy == "wrapper" and len(waits) > 2 else "")

    def _outcome(self, case: Case, policy: str) -> str:
        if case.situation == "join":
            return f"share {median(self.samples(case, policy, 'first_engine_share')):.0f}%"
        return f"{self.failed(case, policy):.1f}%, {fmean(self.samples(case, policy, 'retried')):.1f}%"


def section(leg: dict[str, Any]) -> str:
    results = Results(leg)
    return SECTION.format(three=results.gain("three"), restarted=results.gain("restarted"), misses=results.misses(),
                          steady=results.steady_table(), events=results.events_table(),
                          large_samples=len(results.seeds(Case(CODING, "one"))), small_samples=len(results.seeds(Case(WORKLOADS[1], "one"))),
                          unmeasured=results.unmeasured())


def cpu_section(leg: dict[str, Any]) -> str:
    found, rows = by_name(leg), []
    for size in PROMPT_SIZES:
        theirs, ours = (found[cpu_row_name(logic, size)] for logic in ("session", "kvaware"))
        rows.append(f"| {size:,} tokens | {theirs:.1f} ms | {ours:.1f} ms | {ours / theirs:.1f} |")
    return CPU.format(rows="\n".join(rows))
