"""Checks the predictions of POST /query and cache-aware routing, and measures the time to first token."""

import os
import statistics
from collections import Counter
from typing import Any

from real_vllm import predictions, ttft
from real_vllm.mp_fixture import CACHE_AWARE, ROUTER_PORTS, MPFixture
from real_vllm.mp_recipe import NODES

# The share of follow-up turns that cache-aware routing may send to a new engine. vllm-router has no index for a moment while
# it reconnects after the leader is killed.
MAX_MISROUTED_SHARE = 0.1


def run(fixture: MPFixture, seed: int) -> tuple[dict[str, Any], list[str]]:
    """Runs all phases, and returns the results and the failed checks."""
    fixture.start(predictions.L1_CHUNKS)
    for setup in ROUTER_PORTS:
        fixture.restart_routers(setup)
    print("\nPredictions of POST /query, without P2P", flush=True)
    test = predictions.PredictionTest(fixture, seed)
    test.run_without_p2p()
    failures = check_status(fixture)

    summaries = {}
    load_averages = []
    for name, p2p in (("without P2P", False), ("with P2P", True)):
        print(f"\nRestarting the MP servers {name}", flush=True)
        fixture.restart_servers(NODES, ttft.L1_CHUNKS, p2p)
        if p2p:
            print("\nPredictions of POST /query, with P2P", flush=True)
            test.run_with_p2p()
        print(f"\nTime to first token, {name}", flush=True)
        summaries[name] = ttft.summarize(ttft.measure(fixture, seed))
        load_averages.append(os.getloadavg()[1])

    failures += report_predictions(test.samples)
    for name, summary in summaries.items():
        failures += report_ttft(name, summary)
    results = {
        "predictions": Counter(sample.verdict() for sample in test.samples),
        "ttft": summaries,
        "load_average": statistics.mean(load_averages),
    }
    return results, failures


def check_status(fixture: MPFixture) -> list[str]:
    """Checks that kvctrl reports no problem for the documented setup."""
    status = fixture.kvctrld("status", "--strict")
    return [f"kvctrld status --strict exited with {status.returncode}:\n{status.stdout}{status.stderr}"] if status.returncode else []


def report_predictions(samples: list[predictions.Sample]) -> list[str]:
    """Prints the cause of each difference between a prediction and cached_tokens, and returns the failed checks."""
    verdicts = [sample.verdict() for sample in samples]
    print(f"\nPOST /query predicted cached_tokens exactly for {verdicts.count(predictions.EXACT)} of {len(samples)} requests.")
    failures = [f"the requests did not produce {case}" for case in predictions.missing_cases(samples)]
    for number, (sample, verdict) in enumerate(zip(samples, verdicts), 1):
        if verdict == predictions.EXACT:
            continue
        difference = (f"request {number}: predicted {sample.predicted.disk} ({sample.predicted.gpu} in the GPU), "
                      f"cached {sample.cached_tokens} ({sample.gpu_cached_tokens} in the GPU): {predictions.EXPLANATIONS[verdict]}")
        print(f"  {difference}")
        if verdict == predictions.WRONG:
            failures.append(difference)
    return failures


def report_ttft(name: str, summary: dict[str, ttft.Statistics]) -> list[str]:
    """Prints the statistics of all policies, and returns the failed checks. Times are reported but not checked."""
    cache_aware = summary[CACHE_AWARE]
    print(f"\n{'Follow-up turns ' + name:<30}", *(f"{policy:>23}" for policy in summary))
    for statistic in cache_aware:
        print(f"{statistic:<30}", *(f"{figures[statistic]:>23.3g}" for figures in summary.values()))
    if cache_aware["new_engine_turns"] > MAX_MISROUTED_SHARE * cache_aware["turns"]:
        return [f"cache-aware routing {name} sent {cache_aware['new_engine_turns']} of {cache_aware['turns']} follow-up turns to a new engine"]
    return []
