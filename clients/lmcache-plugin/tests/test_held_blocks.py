"""Tests that no block is allocated while a transfer may touch it, and that held blocks cost the engine nothing else."""

import pickle
import queue
import random
import unittest
from collections import Counter
from functools import partial
from types import SimpleNamespace
from unittest import mock

from kvctrl_lmcache._hooks import wrap
from kvctrl_lmcache._mp import _held_blocks
from kvctrl_lmcache._mp._pending_transfers import SLOW_SECONDS

BLOCKS = 10  # besides the null block


class Pool:
    """It counts references as vLLM's does."""

    num_gpu_blocks = BLOCKS + 1

    def __init__(self):
        self.blocks = [SimpleNamespace(block_id=number, is_null=number == 0, ref_cnt=0) for number in range(self.num_gpu_blocks)]

    def free_ids(self):
        return [block.block_id for block in self.blocks[1:] if not block.ref_cnt]

    def get_num_free_blocks(self):
        return len(self.free_ids())

    def touch(self, blocks):
        for block in blocks:
            block.ref_cnt += 1

    def _free_blocks(self, blocks):
        for block in blocks:
            assert block.ref_cnt or block.is_null
            block.ref_cnt -= 1

    free_blocks = wrap(_free_blocks, _held_blocks.free_blocks)
    reset_prefix_cache = wrap(lambda pool: pool.get_num_free_blocks() == BLOCKS, _held_blocks.reset_prefix_cache)


class HeldBlocksTest(unittest.TestCase):
    def setUp(self):
        self.now, self.pool, self.log = 0.0, Pool(), mock.Mock()
        self.parallel = SimpleNamespace(world_size=2, distributed_executor_backend="mp")
        self.connector = SimpleNamespace(_gpu_block_pool=self.pool, _vllm_config=SimpleNamespace(parallel_config=self.parallel))
        self.scheduler = SimpleNamespace(kv_cache_manager=SimpleNamespace(block_pool=self.pool))
        patch = mock.patch.multiple(_held_blocks, time=SimpleNamespace(monotonic=lambda: self.now), _logger=self.log)
        patch.start()
        self.addCleanup(patch.stop)

    def use(self, *ids):
        self.pool.touch([self.pool.blocks[number] for number in ids])

    def free(self, *ids):
        self.pool.free_blocks(self.pool.blocks[number] for number in ids)

    def step(self, *transfers):
        """Schedules a step whose transfers have these blocks, and returns its name as a rank gets it."""
        plan = SimpleNamespace(requests=[SimpleNamespace(op=SimpleNamespace(flat_block_ids=ids)) for ids in transfers])
        return getattr(pickle.loads(pickle.dumps(_held_blocks.build_connector_meta(lambda *_: plan, self.connector, None))), "kvctrl_step", None)

    def report(self, counts):
        """Returns what remains of the report for LMCache."""
        report = SimpleNamespace(completed_store_requests=dict(counts))
        _held_blocks.update_connector_output(lambda *_: None, self.connector, SimpleNamespace(kv_connector_worker_meta=report))
        return report.completed_store_requests

    def lose(self, *ids):
        """Ends a request whose store gets no response."""
        self.use(*ids)
        name = self.step(ids)
        self.free(*ids)
        return name

    def test_random_histories(self):
        for seed in range(200):
            with self.subTest(seed=seed):
                self.connector._gpu_block_pool = self.pool = Pool()
                self.run_history(random.Random(seed))

    def run_history(self, rng):
        owners, running = Counter(), {}  # the references of requests, and for each step its blocks and the ranks that have not reported
        for _ in range(100):
            owned = list(+owners)
            action = rng.choice(["allocate", "hit", "free", "transfer", "report", "reset"])
            if action in ("allocate", "hit"):
                for number in rng.sample(ids := self.pool.free_ids() if action == "allocate" else range(1, BLOCKS + 1), min(2, len(ids))):
                    self.use(number)
                    owners[number] += 1
            elif action == "free" and owned:
                ids = rng.sample(list(owners.elements()), rng.randint(1, owners.total()))
                self.free(0, *ids)
                owners.subtract(ids)
            elif action == "transfer" and owned:
                ids = rng.choices(owned, k=3)
                running[self.step(ids[:2], [0, ids[2]])] = [set(ids), 2]
            elif action == "report" and running:
                name = rng.choice(list(running))
                self.report({name: (ranks := rng.randint(1, running[name][1]))})
                running[name][1] -= ranks
                if not running[name][1]:
                    del running[name]
            elif action == "reset":
                self.assertEqual(self.pool.reset_prefix_cache(), not owned)
            in_use = set(+owners).union(*(ids for ids, _ in running.values()))
            self.assertEqual(set(self.pool.free_ids()), set(range(1, BLOCKS + 1)) - in_use)

    def test_block_of_a_running_request_keeps_its_single_reference(self):
        self.use(1)
        self.step([1])
        self.assertEqual(self.pool.blocks[1].ref_cnt, 1)

    def test_reports_of_lazy_offloading_reach_lmcache(self):
        self.assertEqual(self.report({self.lose(1): 1, "request": 2}), {"request": 2})

    def test_external_launcher_has_one_rank_for_each_scheduler(self):
        self.parallel.distributed_executor_backend = "external_launcher"
        self.report({self.lose(1): 1})
        self.assertEqual(self.pool.get_num_free_blocks(), BLOCKS)

    def test_preemption_is_postponed_only_while_blocks_return_promptly(self):
        is_postponed = partial(_held_blocks.has_pending_block_frees, lambda _: False, self.connector)
        self.use(9)
        self.step([9])
        self.assertFalse(is_postponed())  # Its request still has that block.
        self.lose(1)
        self.assertTrue(is_postponed())
        self.now += SLOW_SECONDS
        self.lose(2)
        self.assertFalse(is_postponed())

    def test_only_a_request_that_cannot_fit_without_the_held_blocks_is_passed(self):
        def keeps_its_place(request):
            _held_blocks.allocate_slots(lambda *_: None, self.scheduler.kv_cache_manager, request)
            return _held_blocks.skip_oversized(lambda *_: True, self.scheduler, request)

        request, name = SimpleNamespace(), self.lose(1, 2)
        self.assertTrue(keeps_its_place(request))  # The blocks may return at any moment.
        self.now += SLOW_SECONDS
        self.use(3)
        self.assertTrue(keeps_its_place(request))  # It may fit when another request has ended.
        self.free(3)
        self.assertFalse(keeps_its_place(request))
        self.report({name: 2})
        self.assertTrue(_held_blocks.skip_oversized(lambda *_: True, self.scheduler, request))

    def test_idle_engine_steps_now_and_then_until_it_has_its_blocks(self):
        has_work = partial(_held_blocks.has_pending_push_work, lambda _: False, self.connector)
        core = SimpleNamespace(scheduler=self.scheduler, has_work=has_work, input_queue=queue.Queue())
        name, messages = self.lose(1), []
        self.assertFalse(has_work())
        with mock.patch.object(_held_blocks, "POLL_SECONDS", 0.001):
            _held_blocks.process_input_queue("wake up", lambda _: messages.append(core.input_queue.get(timeout=60)), core)
        self.assertEqual(messages, [("wake up", None)])
        self.now += _held_blocks.POLL_SECONDS
        self.assertTrue(has_work())
        self.step()
        self.assertFalse(has_work())
        self.report({name: 2})
        self.now += _held_blocks.POLL_SECONDS
        self.assertFalse(has_work())

    def test_log(self):
        names = self.lose(1, 2), self.lose(2, 3)
        for self.now in range(100):
            self.step()
        self.report(dict.fromkeys(names, 2))
        for _ in range(2):
            self.step()
        first, reminder, last = (call.args[0] % call.args[1:] for call in self.log.warning.call_args_list)
        self.assertRegex(first, "without 3 of its 10 KV cache blocks, .* for 5 s")
        self.assertIn("for 65 s", reminder)
        self.assertIn("all its KV cache blocks again", last)
