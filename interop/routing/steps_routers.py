"""Checks that routers choose the engine whose MP server has the prompt, whichever replica fails.

Each step has an ID, a title and an expected result, and builds on the caches that the earlier steps have left. If a
step returns a function, the runner polls it until it returns the expected result.

query_dynamo and query_kvctrl return a prompt's cached tokens by pod and tier. A tier includes the faster ones, so
{"cpu": 1024, "disk": 1024} is a prompt in L1, and {"disk": 1024} is one that is only in L2. choices returns the pods to
which vllm-router sends the prompt. pod-N is the engine of the MP server mp-N.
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
RELEARN_SECONDS = 0.2  # for vllm-router to apply one batch, which is far less than a replica's restart takes
MAX_RECOVERY_SECONDS = 60  # for a restarted router on a busy machine


@step("start", "three replicas, and the routers; nothing is stored", {})
def _(fixture: RoutersFixture) -> Any:
    fixture.start()
    return fixture.query_dynamo(FIRST)


@step("l1", "mp-1 stores a prompt in L1: what Dynamo knows, and whom vllm-router chooses",
      [{"pod-1": {"cpu": 1024, "disk": 1024}}, ["pod-1"]])
def _(fixture: RoutersFixture) -> Any:
    fixture.servers[1].store("l1", FIRST)
    return lambda: [fixture.query_dynamo(FIRST), fixture.choices(FIRST)]


@step("l2", "mp-0 has another one in L2 only", [{"pod-0": {"disk": 1024}}, ["pod-0"]])
def _(fixture: RoutersFixture) -> Any:
    fixture.servers[0].store("l2", SECOND)
    return lambda: [fixture.query_dynamo(SECOND), fixture.choices(SECOND)]


@step("both", "mp-0 has the first one in L2, too: vllm-router uses both",
      [{"pod-0": {"disk": 1024}, "pod-1": {"cpu": 1024, "disk": 1024}}, ["pod-0", "pod-1"]])
def _(fixture: RoutersFixture) -> Any:
    fixture.servers[0].store("l2", FIRST)
    return lambda: [fixture.query_dynamo(FIRST), fixture.choices(FIRST, requests=24)]


@step("query", "the same question to kvctrld", {"pod-0": {"disk": 1024}, "pod-1": {"cpu": 1024, "disk": 1024}})
def _(fixture: RoutersFixture) -> Any:
    return lambda: fixture.query_kvctrl(FIRST)


@step("evicted-middle", "mp-1 evicts its second chunk: what comes after it is of no use",
      [{"pod-0": {"disk": 1024}, "pod-1": {"cpu": 256, "disk": 256}}, ["pod-0"]])
def _(fixture: RoutersFixture) -> Any:
    fixture.servers[1].evict("l1", FIRST, start=256, end=512)
    return lambda: [fixture.query_dynamo(FIRST), fixture.choices(FIRST)]


@step("evicted", "it evicts the rest", [{"pod-0": {"disk": 1024}}, ["pod-0"]])
def _(fixture: RoutersFixture) -> Any:
    fixture.servers[1].evict("l1", FIRST)
    return lambda: [fixture.query_dynamo(FIRST), fixture.choices(FIRST)]


@step("changed", "kill -9 of the leader; mp-1 evicts a prompt, and mp-0 stores it, at that moment",
      [{"pod-0": {"cpu": 1024, "disk": 1024}}, ["pod-0"]])
def _(fixture: RoutersFixture) -> Any:
    def is_on_pod_1() -> bool:
        return "pod-1" in fixture.query_dynamo(THIRD) and fixture.choices(THIRD) == ["pod-1"]

    def is_only_on_pod_0() -> bool:
        return fixture.choices(THIRD) == ["pod-0"] and len(fixture.query_dynamo(THIRD)) == 1

    fixture.servers[1].store("l1", THIRD)
    fixture.seconds_until("the prompt is known", is_on_pod_1)
    fixture.coordinators.leader().kill()
    fixture.servers[1].evict("l1", THIRD)
    fixture.servers[0].store("l1", THIRD)
    seconds = fixture.seconds_until("the routers know it", is_only_on_pod_0)
    fixture.remarks.append(f"known after {seconds:.1f} s")
    return lambda: [fixture.query_dynamo(THIRD), fixture.choices(THIRD)]


@step("restarted", "both routers are killed and started again: whether they soon know everything again",
      {"dynamo": True, "vllm-router": True})
def _(fixture: RoutersFixture) -> Any:
    fixture.coordinators.start()
    prompts = (FIRST, SECOND, THIRD)
    recovery_seconds = {}

    def dynamo_knows_all() -> bool:
        return all(fixture.query_dynamo(prompt) for prompt in prompts)

    def router_knows_all() -> bool:
        return [fixture.choices(prompt) for prompt in prompts] == [["pod-1"], ["pod-0"], ["pod-0"]]

    fixture.dynamo.kill()
    fixture.start_dynamo()
    recovery_seconds["dynamo"] = fixture.seconds_until("dynamo knows everything again", dynamo_knows_all)

    fixture.vllm_router.kill()
    fixture.vllm_router.start()
    # FIRST moves to pod-1, while SECOND and THIRD stay on pod-0.
    fixture.servers[0].evict("l2", FIRST)
    fixture.servers[1].store("l1", FIRST)
    recovery_seconds["vllm-router"] = fixture.seconds_until("vllm-router knows everything again", router_knows_all)

    fixture.remarks += [f"{name} after {seconds:.1f} s" for name, seconds in recovery_seconds.items()]
    return {name: seconds < MAX_RECOVERY_SECONDS for name, seconds in recovery_seconds.items()}


# Both engines have half of FOURTH in the GPU, and mp-1 has all of it in L1.
FOURTH_BY_POD = {
    "pod-0": {"gpu": 512, "cpu": 512, "disk": 512},
    "pod-1": {"gpu": 512, "cpu": 1024, "disk": 1024},
}


def in_both_gpus(tokens: int) -> dict[str, dict[str, int]]:
    """Returns the result of a query for a prompt that both engines have in the GPU."""
    return {pod: {"gpu": tokens, "cpu": tokens, "disk": tokens} for pod in ("pod-0", "pod-1")}


@step("engine",
      "Dynamo and kvctrld read the events of two vLLM engines, too, each with half of a prompt in the GPU: what they know",
      [FOURTH_BY_POD, FOURTH_BY_POD])
def _(fixture: RoutersFixture) -> Any:
    fixture.servers[1].store("l1", FOURTH)
    for i, engine in enumerate(fixture.engines):
        engine.start()
        fixture.dynamo.register(i, engine.events, rank=0)
        engine.do("await_subscribers", 1 + len(fixture.coordinators.replicas))  # Dynamo, and every replica
        engine.do("compute", FOURTH[:512])
    return lambda: [fixture.query_dynamo(FOURTH), fixture.query_kvctrl(FOURTH)]


@step("spare", "two requests compute a prompt at once, and the engine evicts one of the copies: its own hits, and what kvctrld knows",
      [[1024, 1024], in_both_gpus(1024)])
def _(fixture: RoutersFixture) -> Any:
    copies = 2
    # The oldest blocks are the 512 tokens of the previous step, followed by one of the copies.
    blocks_to_evict = (512 + 1024) // BLOCK
    for engine in fixture.engines:
        engine.do("compute", EIGHTH, copies)
        engine.do("evict", blocks_to_evict)
    return lambda: [[engine.do("hits", EIGHTH) for engine in fixture.engines], fixture.query_kvctrl(EIGHTH)]


@step("turns", "kill -9 of the leader, and then each replica restarts in turn: wrong answers meanwhile",
      {"vllm-router": 0, "dynamo": 0, "kvctrld": 0})
def _(fixture: RoutersFixture) -> Any:
    stored = (FIRST, SECOND, THIRD)  # on MP servers only
    computed = (FOURTH, EIGHTH)  # in the engines' GPUs

    def restart() -> None:
        fixture.coordinators.leader().kill()
        for replica in fixture.coordinators.replicas:
            time.sleep(1)  # Let the checks run while a replica is down.
            fixture.coordinators.start()
            replica.process.terminate()
        time.sleep(1)
        fixture.coordinators.start()

    def chooses() -> bool:
        return [fixture.choices(prompt, requests=1) for prompt in stored] == [["pod-1"], ["pod-0"], ["pod-0"]]

    def chooses_soon() -> bool:
        """Allows one retry, because at a sequence gap vllm-router forgets a pod until it has applied the batch."""
        if chooses():
            return True
        fixture.remarks.append("vllm-router was asked again")
        time.sleep(RELEARN_SECONDS)
        return chooses()

    def dynamo_view() -> list[Any]:
        return [fixture.query_dynamo(prompt) for prompt in stored + computed]

    def kvctrl_view() -> list[Any]:
        """Omits the computed prompts, because a restarted replica must first replay the engines' events."""
        return [fixture.query_kvctrl(prompt) for prompt in stored]

    dynamo_before = dynamo_view()
    kvctrl_before = kvctrl_view()
    return fixture.wrong_while(restart, {
        "vllm-router": chooses_soon,
        "dynamo": lambda: dynamo_view() == dynamo_before,
        "kvctrld": lambda: kvctrl_view() == kvctrl_before,
    })


@step("replay", "a replica restarts beside these engines, which have published 9000 batches since: it knows all of them", True)
def _(fixture: RoutersFixture) -> Any:
    batches = 9000
    prompt_tokens = 960
    for engine in fixture.engines:
        engine.do("history", batches, prompt_tokens)
    follower = next(r for r in fixture.coordinators.replicas if r is not fixture.coordinators.leader())
    follower.kill()
    fixture.coordinators.start()

    # The prompt of batch i begins at token ID 10,000,000 + 1,000 i. Check every 500th.
    prompts = []
    for i in range(0, batches, 500):
        first_token = 10_000_000 + 1000 * i
        prompts.append(list(range(first_token, first_token + prompt_tokens)))

    def knows_all() -> bool:
        host = follower.endpoint.host
        return all(fixture.query_kvctrl(prompt, host) == in_both_gpus(prompt_tokens) for prompt in prompts)

    seconds = fixture.seconds_until("the replica knows all of them", knows_all)
    fixture.remarks.append(f"after {seconds:.1f} s")
    return True


@step("salted", "mp-1 stores a prompt with a cache salt, and then one without: only the tenant may know of the first",
      [{}, {"pod-1": {"cpu": 1024, "disk": 1024}}])
def _(fixture: RoutersFixture) -> Any:
    fixture.servers[1].store("l1", SIXTH, salt="alice")
    fixture.servers[1].store("l1", SEVENTH)
    return lambda: [fixture.query_dynamo(SIXTH), fixture.query_dynamo(SEVENTH)]


@step("real", "LMCache's own MP server stores a prompt", [{"pod-2": {"cpu": 1024, "disk": 1024}}, ["pod-2"]])
def _(fixture: RoutersFixture) -> Any:
    assert fixture.real
    fixture.real.wait_engine()
    fixture.real.do("attach")
    fixture.real.do("store", FIFTH[0], FIFTH[-1] + 1, "")
    return lambda: [fixture.query_dynamo(FIFTH), fixture.choices(FIFTH)]


@step("real-cleared", "its L1 is cleared", [{"pod-2": {"disk": 1024}}, ["pod-2"]])
def _(fixture: RoutersFixture) -> Any:
    assert fixture.real
    fixture.real.do("clear")
    return lambda: [fixture.query_dynamo(FIFTH), fixture.choices(FIFTH)]


@step("frames", "what the routers' logs say against our frames", [])
def _(fixture: RoutersFixture) -> Any:
    faults = []
    for router in (fixture.dynamo, fixture.vllm_router):
        faults += [line for line in router.log().splitlines() if FAULTS.search(line)]
    return faults[:5]
