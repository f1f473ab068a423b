"""Tests the parts of `make interop-vllm` that need no vLLM."""

import json
import os
import random
import re
import subprocess
import sys
import tempfile
import unittest
from collections import Counter
from pathlib import Path

from acceptance.pages import blocks
from controllers import Endpoint
from processes import Ports
from real_vllm import deployment_recipe, in_process_recipe, models, models_table, round_robin, trials, ttft
from real_vllm.manual import DOCUMENTED_NETWORK, ROOT, RecipeError
from real_vllm.model import Model
from real_vllm.mp_recipe import NODES, PAGE, REPLICA_HOSTS, Recipe
from real_vllm.outputs import difference
from real_vllm.pairs import PAIRS
from real_vllm.predictions import EXACT, LAST_BLOCK, P2P_HIT, WRONG, Prediction, Sample


def flag(command, name):
    return command[command.index(name) + 1]


class RecipeTest(unittest.TestCase):

    def setUp(self):
        self.recipe = Recipe(Model("/cache/my model"))

    def test_no_documented_address_remains(self):
        texts = [self.recipe.pod_map(REPLICA_HOSTS[1]), self.recipe.engines_file(), *self.recipe.replica("kv-2", REPLICA_HOSTS[1]),
                 *self.recipe.proxy("haproxy"), *self.recipe.router("kv_aware", 30000)]
        for node in NODES:
            texts += [*self.recipe.mp_server(node, 32, p2p=True), *self.recipe.engine(node)]
        self.assertEqual([text for text in texts if DOCUMENTED_NETWORK in text], [])

    def test_replicas_subscribe_to_the_ports_that_the_engines_bind(self):
        for node in NODES:
            command = self.recipe.engine(node)
            self.assertEqual(command[:3], ["vllm", "serve", "/cache/my model"])
            config = json.loads(flag(command, "--kv-events-config"))
            for endpoint in (config["endpoint"], config["replay_endpoint"]):
                self.assertIn(endpoint.replace("*", node.host), self.recipe.engines_file())

    def test_round_robin_router_has_the_same_workers_and_no_event_sources(self):
        command = self.recipe.router("round_robin", 30010)
        self.assertEqual([word for word in command if "kv" in word or "tcp://" in word], [])
        self.assertEqual([word for word in command if word.startswith("http://")], [node.engine_url for node in NODES])

    def test_changed_page_is_an_error(self):
        with open(PAGE) as page, tempfile.NamedTemporaryFile("w") as changed:
            changed.write(page.read().replace("tcp://*:5557", "tcp://10.0.0.5:5557"))
            changed.flush()
            with self.assertRaisesRegex(RecipeError, r"does not contain 'tcp://\*:5557'"):
                Recipe(Model("/model"), changed.name).engine(NODES[0])


class InProcessRecipeTest(unittest.TestCase):

    def setUp(self):
        self.recipe = in_process_recipe.Recipe()

    def test_guide_enables_moves_without_asynchronous_loading(self):
        ports = Ports()
        config = self.recipe.lmcache_yaml("vllm-b", Endpoint.take(ports), ports, Model("/model"), disk=False)
        self.assertIn("transfer_channel: nixl", config)
        for unwanted in "enable_async_loading", ":8300", DOCUMENTED_NETWORK:
            self.assertNotIn(unwanted, config)

    def test_every_page_installs_a_tested_pair(self):
        pairs = self.recipe.pairs()
        self.assertEqual(list(pairs), [(pair.vllm, pair.lmcache) for pair in PAIRS])
        self.assertEqual([commands[-1][-1] for commands in pairs.values()], len(PAIRS) * [in_process_recipe.PLUGIN])
        for page in Path(ROOT, "docs").rglob("*.md"):
            text = page.read_text()
            for packages in re.findall(r"pip install (vllm==[^`#\n]*)", text):
                with self.subTest(page.name):
                    commands = [command.split() for command in packages.split(" && pip install ")]
                    self.assertIn(commands, pairs.values())
                    if page.parent.name == "mp":  # In-process engines test their copies by themselves.
                        self.assertIn("import torch, lmcache.cuda_ops", text)

    def test_router_asks_the_controller_about_the_started_engines(self):
        router = deployment_recipe.router()
        self.assertIn(". ~/router/env", router)
        self.assertIn("--planes controller ", Path(in_process_recipe.PAGE).read_text())  # so that file has port 9000
        self.assertIn(",".join(map(deployment_recipe.url, deployment_recipe.ENGINES)), router)
        self.assertIn("vllm serve /model ", deployment_recipe.engine(Model("/model")))

    def test_only_an_unmodified_engine_needs_lmcaches_connector(self):
        for version, has_plugin, want in (("0.5.6", False, "LMCacheConnectorV1"), ("0.5.7.post1", True, "LMCacheConnectorV1"),
                                          ("0.5.7.post1", False, "LMCacheConnectorV1Dynamic")):
            variables, command = self.recipe.engine(Model("/my model"), version, 8000, has_plugin)
            self.assertEqual("PYTHONHASHSEED" in variables, not has_plugin)
            self.assertEqual(command[:3], ["vllm", "serve", "/my model"])
            config = json.loads(flag(command, "--kv-transfer-config"))
            self.assertEqual((config["kv_connector"], config.get("kv_load_failure_policy")), (want, None))


class TrialsTest(unittest.TestCase):

    def test_trial_installs_what_the_tests_install(self):
        (packages,) = in_process_recipe.Recipe().pairs()[PAIRS[0].vllm, PAIRS[0].lmcache]
        self.assertEqual(trials.trial_installation(), ["make build", "pip install " + " ".join(packages)])
        self.assertTrue(trials.trial_servers(Model("/model")).startswith("bin/kvctrld serve &\n"))

    def test_trial_has_at_most_five_commands(self):
        script = "".join(block.commands for block in blocks(trials.README) if block.heading == trials.TRIAL)
        commands = script.replace("\\\n", "").splitlines()
        self.assertLessEqual(len(commands), 5)
        self.assertIn("kvctrld verify", commands[-1])

    def test_engine_of_the_mp_guide_has_a_key_of_its_server(self):
        variables, command = trials.mp_engine(Model("/my model"), "/my keys")
        self.assertEqual(command[:3], ["vllm", "serve", "/my model"])
        self.assertEqual(json.loads(flag(command, "--kv-transfer-config"))["kv_connector"], "LMCacheMPConnector")
        self.assertIn(variables["LMCACHE_API_KEY_FILE"], trials.mp_server(Model("/my model"), "/my keys", "/disk"))


class OutputTest(unittest.TestCase):

    def test_difference(self):
        # An output has the log probabilities of the candidates for each token. A missing candidate counts as the least likely one.
        first = {"a": -1, "b": -1.25, "c": -9}
        second = {"d": -1, "e": -4}
        for name, output, want in (
                ("equal", [first, second], 0),
                ("same text with another probability", [first, {"d": -1, "e": -3}], 1),
                ("other candidates", [{"x": -1, "y": -1.25, "z": -9}, second], 8),
                ("near tie that changes the text", [{"a": -1.25, "b": -1, "c": -9}, {"x": -1, "y": -9}], 0.25)):
            with self.subTest(name):
                self.assertEqual(difference(output, [first, second]), want)


class VerdictTest(unittest.TestCase):

    def test_only_the_last_block_and_p2p_hits_may_differ(self):
        none = Prediction()
        peer = Prediction(gpu=288, cpu=288, disk=288)
        # A prediction has the tokens in the GPU, up to the CPU, and up to the disk. A block has 32 tokens, and a chunk 256.
        for name, prompt, predicted, peer_predicted, cached, in_gpu, want in (
                ("equal", 600, Prediction(288, 288, 512), None, 512, 288, EXACT),
                ("last token from LMCache", 512, Prediction(0, 512, 512), None, 511, 0, LAST_BLOCK),
                ("last block from the GPU", 512, Prediction(512, 512, 512), None, 480, 480, LAST_BLOCK),
                ("two blocks short", 512, Prediction(512, 512, 512), None, 448, 448, WRONG),
                ("one block short inside the prompt", 530, Prediction(0, 512, 512), None, 480, 0, WRONG),
                ("right total in the wrong tier", 600, Prediction(512, 512, 512), None, 512, 0, WRONG),
                ("whole chunks of the peer", 600, none, peer, 256, 0, P2P_HIT),
                ("more than the peer holds", 600, none, peer, 512, 0, WRONG),
                ("unpredicted hit without P2P", 600, none, None, 256, 0, WRONG),
                ("overestimate with P2P", 600, Prediction(0, 512, 512), peer, 256, 0, WRONG)):
            with self.subTest(name):
                sample = Sample(scenario=name, server_id="mp-1", tenant="", prompt_tokens=prompt, predicted=predicted,
                                peer_predicted=peer_predicted, cached_tokens=cached, gpu_cached_tokens=in_gpu)
                self.assertEqual(sample.verdict(), want)


class ModelsTableTest(unittest.TestCase):

    def test_each_row_has_an_engine_or_says_that_it_has_none(self):
        tested = [models_table.row_of(family) for family in models.FAMILIES]
        self.assertEqual([row.models for row in models_table.rows() if row not in tested and row.tested_with != models_table.UNTESTED], [])

    def test_every_guide_for_mp_servers_has_the_flag_for_hybrids(self):
        (flag,) = models_table.row_of(models.HYBRID).settings
        for path in "docs/mp/vllm.md", "docs/mp/servers.md", "docs/mp/kubernetes.md", "deploy/lmcache.service", "deploy/helm/kvctrl/values.yaml":
            self.assertIn(flag, Path(ROOT, path).read_text(), path)


class TimeToFirstTokenTest(unittest.TestCase):

    def test_last_batch_starts_after_the_leader_is_killed(self):
        order = ttft.schedule(random.Random(1))
        self.assertEqual(set(Counter(order).values()), {ttft.TURNS})
        self.assertGreaterEqual(len(set(order) - set(order[:len(order) // 2])), ttft.CONVERSATIONS_PER_BATCH)

    def test_displaced_median_compares_the_same_turns(self):
        def turns(*pairs):
            return [ttft.FollowUp(seconds, 100, 50, new_engine) for seconds, new_engine in pairs]

        summary = ttft.summarize({"round_robin": turns((1, False), (9, True), (2, False)),
                                       "kv_aware": turns((1, False), (3, False), (2, False))})
        medians = {policy: (figures["median_seconds"], figures["median_displaced_seconds"]) for policy, figures in summary.items()}
        self.assertEqual(medians, {"round_robin": (2, 9), "kv_aware": (2, 3)})


class RoundRobinTest(unittest.TestCase):

    def test_confidence_interval_of_a_median(self):
        self.assertEqual(round_robin.median_with_interval(range(100, 0, -1)), (50.5, 40, 61))


class PrerequisiteTest(unittest.TestCase):

    def test_missing_vllm_is_named(self):
        program = os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "run_vllm.py")
        result = subprocess.run([sys.executable, program], env={**os.environ, "VLLM": "/nonexistent/vllm"}, capture_output=True, text=True)
        self.assertEqual(result.returncode, 3, result.stderr)
        self.assertIn("VLLM=/nonexistent/vllm is not an executable file", result.stderr)


if __name__ == "__main__":
    unittest.main()
