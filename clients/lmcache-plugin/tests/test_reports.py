"""Tests what an engine counts for its heartbeats."""

import json
import threading
import unittest
from types import SimpleNamespace
from typing import Any
from unittest import mock

from kvctrl_lmcache._lmcache import CPU, DISK
from kvctrl_lmcache._reports import _counting, _message, _usage
from kvctrl_lmcache._reports._usage import CLEARED, EVICTED, Prompt, Usage

SIZE = 10
CHUNKS = [1, 2, 3, 4]  # of a prompt with 45 tokens


class UsageTest(unittest.TestCase):
    def setUp(self) -> None:
        clock = mock.patch("time.monotonic", return_value=0.0)
        self.clock = clock.start()
        self.addCleanup(clock.stop)
        self.usage = Usage(SIZE)
        for chunk in CHUNKS:
            self.usage.admit(chunk, CPU)

    def serve(self, found: int, in_vllm: int = 0, chunks: list[int] = CHUNKS) -> dict[str, int]:
        """Returns what a request adds to the totals, apart from itself."""
        before = self.usage.totals()
        self.usage.look_up("request", chunks, found)
        self.usage.serve(Prompt("request", 45, in_vllm, max(found - in_vllm, 0)))
        return {name: count - before.get(name, 0) for name, count in self.usage.totals().items() if count != before.get(name) and name != "requests"}

    def test_a_new_prompt_is_not_blamed_on_evictions(self) -> None:
        self.usage.remove(4, CPU, EVICTED)
        self.assertEqual(self.serve(10, chunks=[1, 7, 8, 9]), {"lmcache": 10, "computed": 35})

    def test_an_eviction_costs_the_chunks_after_it(self) -> None:
        self.usage.remove(2, CPU, EVICTED)
        self.assertEqual(self.serve(10), {"lmcache": 10, "computed": 35, "evicted": 30})
        self.assertEqual(self.serve(10, chunks=[1, 2, 8, 9]), {"lmcache": 10, "computed": 35, "evicted": 10})

    def test_an_eviction_costs_nothing_that_another_cache_has(self) -> None:
        for chunk in CHUNKS:
            self.usage.remove(chunk, CPU, EVICTED)
        self.assertEqual(self.serve(0, in_vllm=32), {"vllm": 32, "computed": 13, "evicted": 8})
        self.assertEqual(self.serve(40), {"lmcache": 40, "computed": 5})  # from a remote store

    def test_a_clear_is_no_eviction(self) -> None:
        self.usage.remove(4, CPU, CLEARED)
        self.assertEqual(self.usage.totals(), {})
        self.assertEqual(self.serve(30), {"lmcache": 30, "computed": 15, "cleared": 10})

    def test_the_age_lasts_from_the_last_use_until_the_last_copy_is_gone(self) -> None:
        self.usage.admit(1, DISK)
        self.clock.return_value = 100.0
        self.serve(40)
        self.usage.remove(1, CPU, EVICTED)
        self.clock.return_value = 130.0
        self.usage.remove(1, DISK, EVICTED)
        self.assertEqual([self.usage.totals()[name] for name in ("evictions", "eviction_age_ms")], [1, 30_000])

    def test_a_peer_gets_the_credit_once(self) -> None:
        self.usage.mark_from_peer([2, 3, 4])
        self.usage.look_up("request", CHUNKS, 40)  # The scheduler may repeat a lookup.
        self.assertEqual(self.serve(40, in_vllm=16), {"vllm": 16, "peer": 24, "computed": 5})
        self.assertEqual(self.serve(40), {"lmcache": 40, "computed": 5})

    def test_forgets_the_oldest_losses(self) -> None:
        with mock.patch.object(_usage, "MAX_LOST_CHUNKS", 3):
            for chunk in CHUNKS:
                self.usage.remove(chunk, CPU, EVICTED)
        self.assertEqual(self.serve(0), {"computed": 45})


def new_worker(rank: int) -> Any:
    worker = mock.Mock(worker_id=rank, thread=None, config=SimpleNamespace(lmcache_worker_ids=[], chunk_size=SIZE, enable_blending=False))
    worker.lmcache_engine.configure_mock(config=worker.config, lmcache_worker=worker, storage_manager=None)
    worker.lmcache_engine.token_database.process_tokens = lambda tokens, make_key: [(0, len(tokens), -sum(tokens))]
    return worker


def report_of(worker: Any) -> Any:
    return json.loads(_message.send(lambda _, message: message.kvctrl_report, worker, SimpleNamespace(kvctrl_report="")))


def new_request(in_vllm: int, external: int, preemptions: int = 0, **parameters: str) -> Any:
    stats = SimpleNamespace(num_prompt_tokens=100, num_cached_tokens=in_vllm + external, num_external_cached_tokens=external)
    return SimpleNamespace(prefill_stats=stats, num_preemptions=preemptions, kv_transfer_params=parameters)


class ReportTest(unittest.TestCase):
    def test_only_the_first_rank_counts_a_request_and_only_once(self) -> None:
        requests = {"hit": new_request(16, 24), "resumed": new_request(16, 24, preemptions=1), "offloaded": new_request(0, 32),
                    "prefilled": new_request(0, 99, remote_engine_id="prefiller")}
        scheduler = mock.Mock(_unfinished_requests=requests)
        for name, request in requests.items():
            _counting.update_state_after_alloc(mock.Mock(), scheduler, request, 24 if name in ("hit", "resumed") else 0)
        step = mock.Mock(scheduled_new_reqs=[SimpleNamespace(req_id=name) for name in requests])
        metadata = _counting.build_connector_meta(mock.Mock(), scheduler, step)
        workers = [new_worker(1), new_worker(0)]
        for worker in 2 * workers:
            connector = mock.Mock(lmcache_engine=worker.lmcache_engine, **{"_parent._get_connector_metadata.return_value": metadata})
            _counting.start_load_kv(mock.Mock(), connector)
        self.assertEqual([report_of(worker)["usage"] for worker in workers], [None, {"requests": 2, "vllm": 48, "lmcache": 24, "computed": 128}])

    def test_has_the_events_and_the_probe(self) -> None:
        worker = new_worker(1)
        _message.start_sender(mock.Mock(), mock.Mock(lmcache_worker=worker, location=CPU, sequence_number=7))
        report = report_of(worker)
        self.assertEqual([report["events"], report["chunk_size"], report["probe_key"]], [{CPU: 7}, SIZE, 2**64 - 45])
        self.assertEqual(report_of(worker)["run"], report["run"])
        self.assertNotEqual(report_of(new_worker(1))["run"], report["run"])

    def test_a_removal_on_the_thread_of_commands_is_no_eviction(self) -> None:
        for thread, want in (threading.current_thread(), {}), (None, {"evictions": 1}):
            worker = new_worker(0)
            worker.thread = thread
            for operation in "admit", "evict":
                _counting.add_event("admit", mock.Mock(), mock.Mock(lmcache_worker=worker, location=CPU), operation, 1)
            usage = report_of(worker)["usage"]
            usage.pop("eviction_age_ms", None)
            self.assertEqual(usage, want)

    def test_a_failed_report_does_not_cost_the_heartbeat(self) -> None:
        worker, send = new_worker(0), mock.Mock()
        worker.lmcache_engine = None
        with self.assertLogs("kvctrl_lmcache", "ERROR"):
            _message.send(send, worker, SimpleNamespace(kvctrl_report=""))
        send.assert_called_once()
