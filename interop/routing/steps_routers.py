"""The script for routers: they choose the engine whose MP server has the prompt, whichever replica dies.

fixture.known returns Dynamo's view of a prompt, and fixture.asked that of POST /query. Both have the cached tokens by pod and
tier, and a tier includes the faster ones: {"cpu": 1024, "disk": 1024} is a prompt in L1, and {"disk": 1024} one that is only in L2.
fixture.choices returns the pods to which vllm-router sends the prompt.
"""

import time
from typing import Any

from routing.fixture_routers import RoutersFixture
from routing.routers import BLOCK, FAULTS
from script import Script

STEPS = Script()
step = STEPS.step

# Each prompt has 1,024 tokens, which are four chunks.
FIRST = list(range(1024))
SECOND = list(range(5000, 6024))
THIRD = list(range(9000, 10024))
FOURTH = list(range(20000, 21024))
FIFTH = list(range(30000, 31024))
SIXTH = list(range(40000, 41024))
SEVENTH = list(range(50000, 51024))
EIGHTH = list(range(60000, 61024))
RELEARN = 0.2  # seconds for vllm-router to apply one batch, which is far less than a replica's restart takes
SOON = 60  # seconds, on a busy machine


@step("start", "three replicas, and the routers; nothing is stored", {})
def _(fixture: RoutersFixture) -> Any:
    fixture.start()
    return fixture.known(FIRST)


@step("l1", "mp-1 stores a prompt in L1: what Dynamo knows, and whom vllm-router chooses",
      [{"pod-1": {"cpu": 1024, "disk": 1024}}, ["pod-1"]])
def _(fixture: RoutersFixture) -> Any:
    fixture.servers[1].store("l1", FIRST)
    return lambda: [fixture.known(FIRST), fixture.choices(FIRST)]


@step("l2", "mp-0 has another one in L2 only", [{"pod-0": {"disk": 1024}}, ["pod-0"]])
def _(fixture: RoutersFixture) -> Any:
    fixture.servers[0].store("l2", SECOND)
    return lambda: [fixture.known(SECOND), fixture.choices(SECOND)]


@step("both", "mp-0 has the first one in L2, too: vllm-router uses both",
      [{"pod-0": {"disk": 1024}, "pod-1": {"cpu": 1024, "disk": 1024}}, ["pod-0", "pod-1"]])
def _(fixture: RoutersFixture) -> Any:
    fixture.servers[0].store("l2", FIRST)
    return lambda: [fixture.known(FIRST), fixture.choices(FIRST, 24)]


@step("query", "the same question to kvctrld", {"pod-0": {"disk": 1024}, "pod-1": {"cpu": 1024, "disk": 1024}})
def _(fixture: RoutersFixture) -> Any:
    return lambda: fixture.asked(FIRST)


@step("evicted-middle", "mp-1 evicts its second chunk: what comes after it is of no use",
      [{"pod-0": {"disk": 1024}, "pod-1": {"cpu": 256, "disk": 256}}, ["pod-0"]])
def _(fixture: RoutersFixture) -> Any:
    fixture.servers[1].evict("l1", FIRST, 256, 512)
    return lambda: [fixture.known(FIRST), fixture.choices(FIRST)]


@step("evicted", "it evicts the rest", [{"pod-0": {"disk": 1024}}, ["pod-0"]])
def _(fixture: RoutersFixture) -> Any:
    fixture.servers[1].evict("l1", FIRST)
    return lambda: [fixture.known(FIRST), fixture.choices(FIRST)]


@step("changed", "kill -9 of the leader; mp-1 evicts a prompt, and mp-0 stores it, at that moment",
      [{"pod-0": {"cpu": 1024, "disk": 1024}}, ["pod-0"]])
def _(fixture: RoutersFixture) -> Any:
    fixture.servers[1].store("l1", THIRD)
    fixture.seconds_until("the prompt is known", lambda: "pod-1" in fixture.known(THIRD) and fixture.choices(THIRD) == ["pod-1"])
    fixture.coordinators.leader().kill()
    fixture.servers[1].evict("l1", THIRD)
    fixture.servers[0].store("l1", THIRD)
    seconds = fixture.seconds_until("the routers know it", lambda: fixture.choices(THIRD) == ["pod-0"] and len(fixture.known(THIRD)) == 1)
    fixture.remarks.append(f"known after {seconds:.1f} s")
    return lambda: [fixture.known(THIRD), fixture.choices(THIRD)]


@step("restarted", "both routers are killed and started again: whether they soon know everything again",
      {"dynamo": True, "vllm-router": True})
def _(fixture: RoutersFixture) -> Any:
    fixture.coordinators.start()
    prompts, recovery_seconds = (FIRST, SECOND, THIRD), {}

    def dynamo_knows_all() -> bool:
        return all(fixture.known(prompt) for prompt in prompts)

    def router_knows_all() -> bool:
        return [fixture.choices(prompt) for prompt in prompts] == [["pod-1"], ["pod-0"], ["pod-0"]]

    fixture.dynamo.kill()
    fixture.start_dynamo()
    recovery_seconds["dynamo"] = fixture.seconds_until("dynamo knows everything again", dynamo_knows_all)

    fixture.vllm_router.kill()
    fixture.vllm_router.start()
    fixture.servers[0].evict("l2", FIRST)
    fixture.servers[1].store("l1", FIRST)
    recovery_seconds["vllm-router"] = fixture.seconds_until("vllm-router knows everything again", router_knows_all)

    fixture.remarks += [f"{name} after {seconds:.1f} s" for name, seconds in recovery_seconds.items()]
    return {name: seconds < SOON for name, seconds in recovery_seconds.items()}


@step("engine", "Dynamo and kvctrld read the events of two vLLM engines, too, each with half of a prompt in the GPU: what they know", [{
    "pod-0": {"gpu": 512, "cpu": 512, "disk": 512}, "pod-1": {"gpu": 512, "cpu": 1024, "disk": 1024}}] * 2)
def _(fixture: RoutersFixture) -> Any:
    fixture.servers[1].store("l1", FOURTH)
    for i, engine in enumerate(fixture.engines):
        engine.start()
        fixture.dynamo.register(i, engine.events, rank=0)
        engine.do("await_subscribers", 1 + len(fixture.coordinators.replicas))  # Dynamo, and every replica
        engine.do("compute", FOURTH[:512])
    return lambda: [fixture.known(FOURTH), fixture.asked(FOURTH)]


@step("spare", "two requests compute a prompt at once, and the engine evicts one of the copies: its own hits, and what kvctrld knows",
      [[1024, 1024], {pod: {"gpu": 1024, "cpu": 1024, "disk": 1024} for pod in ("pod-0", "pod-1")}])
def _(fixture: RoutersFixture) -> Any:
    for engine in fixture.engines:
        engine.do("compute", EIGHTH, 2)
        engine.do("evict", (512 + 1024) // BLOCK)  # the 512 tokens of the previous step, which are older, and one of the copies
    return lambda: [[engine.do("hits", EIGHTH) for engine in fixture.engines], fixture.asked(EIGHTH)]


@step("turns", "kill -9 of the leader, and then each replica restarts in turn: wrong answers meanwhile",
      {"vllm-router": 0, "dynamo": 0, "kvctrld": 0})
def _(fixture: RoutersFixture) -> Any:
    def restart() -> None:
        fixture.coordinators.leader().kill()
        for replica in fixture.coordinators.replicas:
            time.sleep(1)  # Let the checks run while a replica is down.
            fixture.coordinators.start()
            replica.process.terminate()
        time.sleep(1)
        fixture.coordinators.start()

    def chooses() -> bool:
        return [fixture.choices(prompt, 1) for prompt in stored] == [["pod-1"], ["pod-0"], ["pod-0"]]

    def chooses_soon() -> bool:
        """Allows one retry. vllm-router forgets a pod at a gap in its sequence numbers, and then relearns it from the same batch."""
        if chooses():
            return True
        fixture.remarks.append("vllm-router was asked again")
        time.sleep(RELEARN)
        return chooses()

    stored, computed = (FIRST, SECOND, THIRD), (FOURTH, EIGHTH)
    known, asked = [fixture.known(prompt) for prompt in stored + computed], [fixture.asked(prompt) for prompt in stored]
    # POST /query is not checked for the computed prompts, because a restarted replica must first replay the engines' events.
    return fixture.wrong_while(restart, {
        "vllm-router": chooses_soon,
        "dynamo": lambda: [fixture.known(prompt) for prompt in stored + computed] == known,
        "kvctrld": lambda: [fixture.asked(prompt) for prompt in stored] == asked})


@step("replay", "a replica restarts beside these engines, which have published 9000 batches since: it knows all of them", True)
def _(fixture: RoutersFixture) -> Any:
    for engine in fixture.engines:
        engine.do("history", 9000, 960)
    replica = next(r for r in fixture.coordinators.replicas if r is not fixture.coordinators.leader())
    replica.kill()
    fixture.coordinators.start()
    host = replica.endpoint.host
    prompts = [list(range(first, first + 960)) for first in range(10_000_000, 19_000_000, 500_000)]  # every 500th of those batches
    everything = {pod: {"gpu": 960, "cpu": 960, "disk": 960} for pod in ("pod-0", "pod-1")}
    seconds = fixture.seconds_until("the replica knows all of them", lambda: all(fixture.asked(prompt, host) == everything for prompt in prompts))
    fixture.remarks.append(f"after {seconds:.1f} s")
    return True


@step("salted", "mp-1 stores a prompt with a cache salt, and then one without: only the tenant may know of the first", [
    {}, {"pod-1": {"cpu": 1024, "disk": 1024}}])
def _(fixture: RoutersFixture) -> Any:
    fixture.servers[1].store("l1", SIXTH, "alice")
    fixture.servers[1].store("l1", SEVENTH)
    return lambda: [fixture.known(SIXTH), fixture.known(SEVENTH)]


@step("real", "LMCache's own MP server stores a prompt", [{"pod-2": {"cpu": 1024, "disk": 1024}}, ["pod-2"]])
def _(fixture: RoutersFixture) -> Any:
    assert fixture.real
    fixture.real.wait_engine()
    fixture.real.do("attach")
    fixture.real.do("store", FIFTH[0], FIFTH[-1] + 1, "")
    return lambda: [fixture.known(FIFTH), fixture.choices(FIFTH)]


@step("real-cleared", "its L1 is cleared", [{"pod-2": {"disk": 1024}}, ["pod-2"]])
def _(fixture: RoutersFixture) -> Any:
    assert fixture.real
    fixture.real.do("clear")
    return lambda: [fixture.known(FIFTH), fixture.choices(FIFTH)]


@step("frames", "what the routers' logs say against our frames", [])
def _(fixture: RoutersFixture) -> Any:
    return [line for router in (fixture.dynamo, fixture.vllm_router) for line in router.log().splitlines() if FAULTS.search(line)][:5]
