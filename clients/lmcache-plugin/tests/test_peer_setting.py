"""Tests what becomes of enable_async_loading."""

import unittest
from types import SimpleNamespace
from typing import Any

from kvctrl_lmcache._peers import _setting
from kvctrl_lmcache._worker import _configuration


def configured(from_command_line: bool = False, **settings: object) -> Any:
    """Returns LMCache's configuration after the plugin has adjusted it.

    The settings come from LMCache's configuration file, or from the extra configuration on vLLM's command line.
    """
    config: Any = SimpleNamespace(
        extra_config=None,
        lmcache_instance_id="a",
        enable_async_loading=False,
        enable_p2p=False,
        local_cpu=True,
        lookup_server_worker_ids=None,
        retrieve_locations=None,
        **dict.fromkeys(_setting.CONFLICTS, None),
    )
    vllm: Any = SimpleNamespace(
        model_config=SimpleNamespace(use_mla=False),
        parallel_config=SimpleNamespace(world_size=2),
        kv_transfer_config=SimpleNamespace(engine_id="e"),
    )
    if not from_command_line:
        vars(config).update(settings)

    def apply_command_line(*_: object) -> None:
        if from_command_line:
            vars(config).update(settings)

    connector: Any = None
    _configuration.apply_extra_config(apply_command_line, connector, config, vllm)
    return config


class SettingTest(unittest.TestCase):
    def test_asynchronous_loading_is_turned_off_wherever_it_was_set(self) -> None:
        for from_command_line in False, True:
            with self.assertLogs("kvctrl_lmcache", "WARNING") as logs:
                self.assertFalse(configured(from_command_line, enable_async_loading=True).enable_async_loading)
            self.assertIn("turned off LMCache's asynchronous loading", logs.output[0])

    def test_p2p_turns_it_into_reads(self) -> None:
        with self.assertLogs("kvctrl_lmcache", "WARNING"):
            config = configured(enable_async_loading=True, enable_p2p=True, lookup_server_worker_ids=[0, 1])
        self.assertTrue(_setting.reads_peers(config))

    def test_log_says_why_an_engine_does_not_read(self) -> None:
        obstacles: dict[str, Any] = {"enable_p2p": False, "local_cpu": False, "lookup_server_worker_ids": [0], "retrieve_locations": ["Remote"]}
        obstacles |= dict.fromkeys(_setting.CONFLICTS, True)
        for name, value in obstacles.items():
            settings = {"enable_async_loading": True, "enable_p2p": True, name: value}
            with self.subTest(name), self.assertLogs("kvctrl_lmcache", "WARNING") as logs:
                self.assertFalse(_setting.reads_peers(configured(**settings)))
                self.assertIn(f"does not read from peers, because {name}", logs.output[0])

    def test_p2p_alone_changes_nothing(self) -> None:
        with self.assertNoLogs("kvctrl_lmcache"):
            self.assertFalse(_setting.reads_peers(configured(enable_p2p=True)))


if __name__ == "__main__":
    unittest.main()
