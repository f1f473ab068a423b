"""The script for L2 pools that two MP servers share.

After stores, restarts, evictions and deletes, the tenant's usage and the index must match what the pools hold. Most steps
return fixture.differences(), and expect it to be empty. In the titles, "the same" stands for those differences, and "it may
have" gives the tenant's quota.
"""

from __future__ import annotations

from typing import Any

from mp_servers.fixture_adapters import PROMPTS, SALT, AdaptersFixture, span
from script import Script

STEPS = Script()
step = STEPS.step

OWN = range(0, 10), range(10, 20)  # the prompts that mp-0 and mp-1 store first
COMMON = range(20, PROMPTS)  # the prompts that both store


def quota(fixture: AdaptersFixture, part: float | None) -> None:
    """Sets the tenant's quota to a fraction of its current usage, or removes it if part is None."""
    if part is None:
        answer = fixture.ask("DELETE", f"/quota/{SALT}")
    else:
        usage_gb = fixture.ask("GET", f"/quota/{SALT}")["usage_gb"]
        answer = fixture.ask("PUT", f"/quota/{SALT}", {"limit_gb": part * usage_gb})
    if "limit_gb" not in answer:
        raise RuntimeError(f"no quota: {answer}")


@step("start", "two servers start, and their engines ask for the chunk size", [256, 256])
def _(fixture: AdaptersFixture) -> Any:
    return fixture.start()


@step("store", "each stores ten prompts, and both four more: where usage, directory and storages differ", {})
def _(fixture: AdaptersFixture) -> Any:
    for server, prompts in zip(fixture.servers, OWN):
        fixture.store(server, prompts)
        fixture.store(server, COMMON)
    return fixture.differences()


@step("quota", "the tenant may have half of it: the same, and what is over the quota", {})
def _(fixture: AdaptersFixture) -> Any:
    quota(fixture, 0.5)
    return fixture.differences()


@step("nothing", "it may have nothing: the same, and how many keys are left", [{}, 0])
def _(fixture: AdaptersFixture) -> Any:
    quota(fixture, 0)
    return [fixture.differences(), sum(len(pool.stored()) for pool in fixture.pools)]


@step("again", "it may have all again, which the other server computes and stores; one prompt is deleted", {})
def _(fixture: AdaptersFixture) -> Any:
    quota(fixture, None)
    for server, prompts in zip(fixture.servers, reversed(OWN)):
        fixture.do("clear", server)
        fixture.store(server, prompts)
    # The eviction has deleted these prompts through mp-1. mp-0 still believes that they are in the bucket, so it reports no new
    # copy there, and the coordinator finds them only by listing the bucket.
    fixture.store(fixture.servers[0], COMMON)
    fixture.delete(fixture.servers[1], OWN[0][0])
    return fixture.differences()


@step("drain", "mp-0 is drained: how much had to be copied; then it is killed (-9), and how much of its first prompt mp-1 hits", [0, 1024])
def _(fixture: AdaptersFixture) -> Any:
    prompt = OWN[1][0]  # mp-0 has stored it in the previous step.
    copied = fixture.drain("mp-0")
    fixture.do("end", "mp-0", "SIGKILL")
    hit = fixture.do("retrieve", "mp-1", *span(prompt), SALT)
    fixture.start_again("mp-0")
    return [copied, hit]


@step("restart", "mp-0 is restarted, and mp-1 killed (-9) and restarted", {})
def _(fixture: AdaptersFixture) -> Any:
    for server, signal in zip(fixture.servers, ("SIGTERM", "SIGKILL")):
        fixture.restart(server, signal)
    return fixture.differences()


@step("work", "twice, it may have half, both store, read, clear and delete at random, and one is restarted", {})
def _(fixture: AdaptersFixture) -> Any:
    prompts = 0
    for server, signal in zip(fixture.servers, ("SIGKILL", "SIGTERM")):
        quota(fixture, 0.5)
        prompts += fixture.work(30)
        differences = fixture.differences()
        if differences:
            return differences
        fixture.restart(server, signal)
    fixture.remarks = [f"{prompts} prompts"]
    return fixture.differences()
