"""Tests what an engine counts for its heartbeats."""

import json
import random
import threading
import unittest
from types import SimpleNamespace
from typing import Any
from unittest import mock

from kvctrl_lmcache._lmcache import CPU, DISK
from kvctrl_lmcache._reports import _counting, _message, _sample, _usage
from kvctrl_lmcache._reports._usage import CLEARED, EVICTED, Prompt, Usage
from kvctrl_lmcache._sharing import _weights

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

    def test_samples_only_what_it_computes(self) -> None:
        self.usage.mark_from_peer([2])
        self.serve(40)
        self.serve(20, in_vllm=45, chunks=[1, 2, 8, 9])
        self.assertEqual(self.usage.take_sample(), "")
        self.usage.remove(3, CPU, EVICTED)
        self.serve(20, in_vllm=24, chunks=[1, 2, 3, -1])
        self.assertEqual(self.usage.take_sample(), "00000000000000030000000601" "ffffffffffffffff0000000a00")
        self.assertEqual(self.usage.take_sample(), "")

    def test_drops_a_sample_that_no_event_has_carried(self) -> None:
        self.serve(0, chunks=[6, 7, 8, 9])
        self.clock.return_value = _sample.MAX_WAIT_SECONDS + 1
        self.assertEqual(self.usage.take_sample(), "")

    def test_a_busy_engine_sends_a_small_and_fair_sample(self) -> None:
        """Another engine has the first part of each prompt. The engine computes 40 chunks a second, for ten minutes."""
        dice = random.Random(1)
        with mock.patch("random.Random", return_value=dice):
            sample = _sample.Sample()
        true = estimated = total = sent = 0
        for second in range(600):
            self.clock.return_value = float(second)
            held = dice.randrange(40)
            sample.add(_sample.Computed(int(position < held), 256, False) for position in range(40))
            text = sample.take()
            true, total, sent = true + 256 * held, total + 256 * 40, sent + len(text) // 26 * (second >= 300)
            estimated += sum(int(text[i:i + 16], 16) * int(text[i + 16:i + 24], 16) for i in range(0, len(text), 26))
        self.assertAlmostEqual(estimated / total, true / total, delta=0.03)
        self.assertLess(sent, 1.5 * _sample.CHUNKS)


def new_worker(rank: int, **settings: object) -> Any:
    config = SimpleNamespace(lmcache_worker_ids=[], chunk_size=SIZE, get_lmcache_worker_ids=lambda use_mla, ranks: [0, 1],
                             **dict.fromkeys(_message.WITHOUT_LOOKUPS) | settings)
    worker = mock.Mock(worker_id=rank, thread=None, config=config)
    worker.lmcache_engine.configure_mock(config=worker.config, lmcache_worker=worker, storage_manager=None)
    worker.lmcache_engine.token_database.process_tokens = lambda tokens, make_key: [(0, len(tokens), -sum(tokens))]
    return worker


def report_of(worker: Any) -> Any:
    return json.loads(_message.send(lambda _, message: message.kvctrl_report, worker, SimpleNamespace(kvctrl_report="")))


def new_request(in_vllm: int, external: int, preemptions: int = 0, **parameters: str) -> Any:
    stats = SimpleNamespace(num_prompt_tokens=100, num_cached_tokens=in_vllm + external, num_external_cached_tokens=external)
    return SimpleNamespace(prefill_stats=stats, num_preemptions=preemptions, kv_transfer_params=parameters, request_id="")


class ReportTest(unittest.TestCase):
    def test_only_the_first_rank_counts_a_request_and_only_once(self) -> None:
        requests = {"hit": new_request(16, 24), "resumed": new_request(16, 24, preemptions=1), "offloaded": new_request(0, 32),
                    "prefilled": new_request(0, 99, remote_engine_id="prefiller")}
        scheduler = mock.Mock(_unfinished_requests=requests, config=SimpleNamespace(enable_pd=False))
        for name, request in requests.items():
            _counting.update_state_after_alloc(mock.Mock(), scheduler, request, 24 if name in ("hit", "resumed") else 0)
        step = mock.Mock(scheduled_new_reqs=[SimpleNamespace(req_id=name) for name in requests])
        metadata = _counting.build_connector_meta(mock.Mock(), scheduler, step)
        workers = [new_worker(1), new_worker(0)]
        for worker in 2 * workers:
            connector = mock.Mock(lmcache_engine=worker.lmcache_engine, **{"_parent._get_connector_metadata.return_value": metadata})
            _counting.start_load_kv(mock.Mock(), connector)
        self.assertEqual([report_of(worker)["usage"] for worker in workers], [None, {"requests": 2, "vllm": 48, "lmcache": 24, "computed": 128}])

    def test_a_decoder_with_enable_pd_leaves_out_what_a_prefiller_has_sent(self) -> None:
        for role, request, found, is_counted in [
            ("receiver", new_request(0, 99), 99, False),
            ("receiver", new_request(99, 0), 99, False),
            ("receiver", new_request(16, 0), 0, True),  # A client has sent it directly.
            ("sender", new_request(0, 99), 99, True),
            ("both", new_request(0, 99), 99, False),
            ("both", new_request(0, 99, disagg_spec="decoder"), 99, True),
        ]:
            scheduler = mock.Mock(_unfinished_requests={"": request}, load_specs={"": SimpleNamespace(lmcache_cached_tokens=found)},
                                  config=SimpleNamespace(enable_pd=True, pd_role=role))
            _counting.update_state_after_alloc(mock.Mock(), scheduler, request, request.prefill_stats.num_external_cached_tokens)
            step = mock.Mock(scheduled_new_reqs=[SimpleNamespace(req_id="")])
            metadata = _counting.build_connector_meta(lambda *_: SimpleNamespace(), scheduler, step)
            worker = new_worker(0)
            connector = mock.Mock(lmcache_engine=worker.lmcache_engine, **{"_parent._get_connector_metadata.return_value": metadata})
            _counting.start_load_kv(mock.Mock(), connector)
            self.assertEqual([bool(report_of(worker)["usage"]), _counting.usage_of(worker).is_decoder], [is_counted, not is_counted], (role, request))

    def test_only_engines_that_could_share_have_the_same_kind(self) -> None:
        def kind(model: str = "m", checksum: str = "c", origin: str = "", is_decoder: bool = False, **settings: object) -> str:
            worker = new_worker(0, **settings)
            engine = worker.lmcache_engine
            engine.storage_manager, engine.metadata.model_name = mock.Mock(storage_backends={}), model
            _weights.of(engine.storage_manager.local_cpu_backend).identity = _weights.Identity(checksum=checksum, origin=origin)
            _counting.usage_of(worker).is_decoder = is_decoder
            return report_of(worker)["kind"]

        self.assertEqual(kind(), kind(origin="random while the files are being read"))
        self.assertEqual(len({kind(), kind(model="other"), kind(checksum="other"), kind(is_decoder=True)}), 4)
        self.assertEqual([kind(checksum=""), kind(enable_scheduler_bypass_lookup=True)], ["", ""])

    def test_the_first_rank_adds_its_sample_to_its_events(self) -> None:
        worker = new_worker(0)
        usage = _counting.usage_of(worker)
        usage.look_up("request", [5], 0)
        usage.serve(Prompt("request", SIZE, 0, 0))
        samples = [_message.send(lambda _, message: message.kvctrl_sample, w, SimpleNamespace(kvctrl_sample="")) for w in (new_worker(1), worker)]
        self.assertEqual(samples, ["", "00000000000000050000000a00"])

    def test_has_the_events_and_the_probe(self) -> None:
        worker = new_worker(1)
        _message.start_sender(mock.Mock(), mock.Mock(lmcache_worker=worker, location=CPU, sequence_number=7))
        report = report_of(worker)
        self.assertEqual([report["events"], report["chunk_size"], report["probe_key"]], [{CPU: 7}, SIZE, 2**64 - 45])
        self.assertEqual(report["ranks"], [0, 1])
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
