"""The script for routers: they choose the engine whose MP server has the prompt, whichever replica dies."""

import time
from typing import Any

from routers import BLOCK, FAULTS
from script import Script
from stand_routers import RoutersStand

STEPS = Script()
step = STEPS.step

FIRST = list(range(1024))
SECOND = list(range(5000, 6024))
THIRD = list(range(9000, 10024))
FOURTH = list(range(20000, 21024))
FIFTH = list(range(30000, 31024))
SIXTH = list(range(40000, 41024))
SEVENTH = list(range(50000, 51024))
EIGHTH = list(range(60000, 61024))
RELEARN = 0.2  # seconds for one batch, and far less than a replica is away
SOON = 60  # seconds, on a busy machine


@step("start", "three replicas, and the routers; nothing is stored", {})
def _(stand: RoutersStand) -> Any:
    stand.start()
    return stand.known(FIRST)


@step("l1", "mp-1 stores a prompt in L1: what Dynamo knows, and whom vllm-router chooses",
      [{"pod-1": {"cpu": 1024, "disk": 1024}}, ["pod-1"]])
def _(stand: RoutersStand) -> Any:
    stand.servers[1].store("l1", FIRST)
    return lambda: [stand.known(FIRST), stand.choices(FIRST)]


@step("l2", "mp-0 has another one in L2 only", [{"pod-0": {"disk": 1024}}, ["pod-0"]])
def _(stand: RoutersStand) -> Any:
    stand.servers[0].store("l2", SECOND)
    return lambda: [stand.known(SECOND), stand.choices(SECOND)]


@step("both", "mp-0 has the first one in L2, too: vllm-router uses both",
      [{"pod-0": {"disk": 1024}, "pod-1": {"cpu": 1024, "disk": 1024}}, ["pod-0", "pod-1"]])
def _(stand: RoutersStand) -> Any:
    stand.servers[0].store("l2", FIRST)
    return lambda: [stand.known(FIRST), stand.choices(FIRST, 24)]


@step("query", "the same question to kvctrld", {"pod-0": {"disk": 1024}, "pod-1": {"cpu": 1024, "disk": 1024}})
def _(stand: RoutersStand) -> Any:
    return lambda: stand.asked(FIRST)


@step("evicted-middle", "mp-1 evicts its second chunk: what comes after it is of no use",
      [{"pod-0": {"disk": 1024}, "pod-1": {"cpu": 256, "disk": 256}}, ["pod-0"]])
def _(stand: RoutersStand) -> Any:
    stand.servers[1].evict("l1", FIRST, 256, 512)
    return lambda: [stand.known(FIRST), stand.choices(FIRST)]


@step("evicted", "it evicts the rest", [{"pod-0": {"disk": 1024}}, ["pod-0"]])
def _(stand: RoutersStand) -> Any:
    stand.servers[1].evict("l1", FIRST)
    return lambda: [stand.known(FIRST), stand.choices(FIRST)]


@step("changed", "kill -9 of the leader; mp-1 evicts a prompt, and mp-0 stores it, at that moment",
      [{"pod-0": {"cpu": 1024, "disk": 1024}}, ["pod-0"]])
def _(stand: RoutersStand) -> Any:
    stand.servers[1].store("l1", THIRD)
    stand.seconds_until("the prompt is known", lambda: "pod-1" in stand.known(THIRD) and stand.choices(THIRD) == ["pod-1"])
    stand.coordinators.leader().kill()
    stand.servers[1].evict("l1", THIRD)
    stand.servers[0].store("l1", THIRD)
    seconds = stand.seconds_until("the routers know it", lambda: stand.choices(THIRD) == ["pod-0"] and len(stand.known(THIRD)) == 1)
    stand.remarks.append(f"known after {seconds:.1f} s")
    return lambda: [stand.known(THIRD), stand.choices(THIRD)]


@step("restarted", "both routers are killed and started again: whether they soon know everything again",
      {"dynamo": True, "vllm-router": True})
def _(stand: RoutersStand) -> Any:
    stand.coordinators.start()
    known = {"dynamo": 0.0, "vllm-router": 0.0}
    stand.dynamo.kill()
    stand.start_dynamo()
    known["dynamo"] = stand.seconds_until("dynamo knows everything again", lambda: all(
        stand.known(prompt) for prompt in (FIRST, SECOND, THIRD)))
    stand.vllm_router.kill()
    stand.vllm_router.start()
    stand.servers[0].evict("l2", FIRST)
    stand.servers[1].store("l1", FIRST)
    known["vllm-router"] = stand.seconds_until("vllm-router knows everything again", lambda: [
        stand.choices(prompt) for prompt in (FIRST, SECOND, THIRD)] == [["pod-1"], ["pod-0"], ["pod-0"]])
    stand.remarks += [f"{name} after {seconds:.1f} s" for name, seconds in known.items()]
    return {name: seconds < SOON for name, seconds in known.items()}


@step("engine", "Dynamo and kvctrld read the events of two vLLM engines, too, each with half of a prompt in the GPU: what they know", [{
    "pod-0": {"gpu": 512, "cpu": 512, "disk": 512}, "pod-1": {"gpu": 512, "cpu": 1024, "disk": 1024}}] * 2)
def _(stand: RoutersStand) -> Any:
    stand.servers[1].store("l1", FOURTH)
    for i, engine in enumerate(stand.engines):
        engine.start()
        stand.dynamo.register(i, engine.events, rank=0)
        engine.do("await_subscribers", 1 + len(stand.coordinators.replicas))
        engine.do("compute", FOURTH[:512])
    return lambda: [stand.known(FOURTH), stand.asked(FOURTH)]


@step("spare", "two requests compute a prompt at once, and the engine evicts one of the copies: its own hits, and what kvctrld knows",
      [[1024, 1024], {pod: {"gpu": 1024, "cpu": 1024, "disk": 1024} for pod in ("pod-0", "pod-1")}])
def _(stand: RoutersStand) -> Any:
    for engine in stand.engines:
        engine.do("compute", EIGHTH, 2)
        engine.do("evict", (512 + 1024) // BLOCK)  # the prompt of the last step is older
    return lambda: [[engine.do("hits", EIGHTH) for engine in stand.engines], stand.asked(EIGHTH)]


@step("turns", "kill -9 of the leader, and then each replica restarts in turn: wrong answers meanwhile",
      {"vllm-router": 0, "dynamo": 0, "kvctrld": 0})
def _(stand: RoutersStand) -> Any:
    def restart() -> None:
        stand.coordinators.leader().kill()
        for replica in stand.coordinators.replicas:
            time.sleep(1)  # of questions
            stand.coordinators.start()
            replica.process.terminate()
        time.sleep(1)
        stand.coordinators.start()

    def chooses() -> bool:
        return [stand.choices(prompt, 1) for prompt in stored] == [["pod-1"], ["pod-0"], ["pod-0"]]

    def chooses_soon() -> bool:
        """vllm-router forgets a pod when the numbers of its batches jump, and then applies the batch that tells it all again."""
        if chooses():
            return True
        stand.remarks.append("vllm-router was asked again")
        time.sleep(RELEARN)
        return chooses()

    stored, computed = (FIRST, SECOND, THIRD), (FOURTH, EIGHTH)
    known, asked = [stand.known(prompt) for prompt in stored + computed], [stand.asked(prompt) for prompt in stored]
    # A replica that has just started has to ask the engines first what they have in their GPUs.
    return stand.wrong_while(restart, {
        "vllm-router": chooses_soon,
        "dynamo": lambda: [stand.known(prompt) for prompt in stored + computed] == known,
        "kvctrld": lambda: [stand.asked(prompt) for prompt in stored] == asked})


@step("replay", "a replica restarts beside these engines, which have published 9000 batches since: it knows all of them", True)
def _(stand: RoutersStand) -> Any:
    for engine in stand.engines:
        engine.do("history", 9000, 960)
    replica = next(r for r in stand.coordinators.replicas if r is not stand.coordinators.leader())
    replica.kill()
    stand.coordinators.start()
    host = replica.endpoint.host
    prompts = [list(range(first, first + 960)) for first in range(10_000_000, 19_000_000, 500_000)]
    everything = {pod: {"gpu": 960, "cpu": 960, "disk": 960} for pod in ("pod-0", "pod-1")}
    seconds = stand.seconds_until("the replica knows all of them", lambda: all(stand.asked(prompt, host) == everything for prompt in prompts))
    stand.remarks.append(f"after {seconds:.1f} s")
    return True


@step("salted", "mp-1 stores a prompt with a cache salt, and then one without: only the tenant may know of the first", [
    {}, {"pod-1": {"cpu": 1024, "disk": 1024}}])
def _(stand: RoutersStand) -> Any:
    stand.servers[1].store("l1", SIXTH, "alice")
    stand.servers[1].store("l1", SEVENTH)
    return lambda: [stand.known(SIXTH), stand.known(SEVENTH)]


@step("real", "LMCache's own MP server stores a prompt", [{"pod-2": {"cpu": 1024, "disk": 1024}}, ["pod-2"]])
def _(stand: RoutersStand) -> Any:
    assert stand.real
    stand.real.wait_engine()
    stand.real.do("attach")
    stand.real.do("store", FIFTH[0], FIFTH[-1] + 1, "")
    return lambda: [stand.known(FIFTH), stand.choices(FIFTH)]


@step("real-cleared", "its L1 is cleared", [{"pod-2": {"disk": 1024}}, ["pod-2"]])
def _(stand: RoutersStand) -> Any:
    assert stand.real
    stand.real.do("clear")
    return lambda: [stand.known(FIFTH), stand.choices(FIFTH)]


@step("frames", "what the routers' logs say against our frames", [])
def _(stand: RoutersStand) -> Any:
    return [line for router in (stand.dynamo, stand.vllm_router) for line in router.log().splitlines() if FAULTS.search(line)][:5]
