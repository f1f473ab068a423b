"""Tests which GPU the compress and decompress commands use. interop/in_process/steps_plugin.py tests their results."""

import importlib
import sys
import unittest
from unittest import mock

from kvctrl_lmcache._lmcache import CPU


class Devices:
    """torch.cuda, as a new thread sees it."""

    def __init__(self, count: int) -> None:
        self.count, self.current = count, 0

    def is_available(self) -> bool:
        return self.count > 0

    def device_count(self) -> int:
        return self.count

    def set_device(self, index: int) -> None:
        if index >= self.count:
            raise RuntimeError("invalid device ordinal")
        self.current = index


def device_of(command: str, location: str, rank: int, gpus: int) -> int:
    """Returns the device that is current when the plugin or LMCache creates CacheGen's codec, which allocates on it."""
    devices, used = Devices(gpus), []

    def create_codec(*_: object) -> tuple[None, None]:
        used.append(devices.current)
        return None, None

    engine = mock.MagicMock()
    engine.config.enable_scheduler_bypass_lookup = engine.config.external_lookup_client = None
    engine.metadata.local_worker_id = rank
    engine.storage_manager.storage_backends = [location]
    with mock.patch.dict(sys.modules, torch=mock.MagicMock(), lmcache=mock.Mock(torch_dev=devices)):
        run = getattr(importlib.import_module("kvctrl_lmcache._cache._compression"), command)
        run(create_codec, create_codec, engine, [], "cachegen", location, "event")
    return used[0]


class DeviceTest(unittest.TestCase):
    def test_uses_the_gpu_of_its_rank(self) -> None:
        for command in "compress", "decompress":
            for location in CPU, "RemoteBackend":
                with self.subTest(command=command, location=location):
                    self.assertEqual(device_of(command, location, rank=3, gpus=4), 3)

    def test_works_on_a_rank_without_a_gpu_of_its_own(self) -> None:
        for gpus in 0, 1:
            self.assertEqual(device_of("compress", CPU, rank=1, gpus=gpus), 0)
