import unittest

import kvctrl
from fakes import Fleet, gone, says


class InstancesTest(unittest.IsolatedAsyncioTestCase):
    async def test_sums_up_the_workers(self) -> None:
        memory, disk = {"location": "LocalCPUBackend", "key_count": 2}, {"location": "LocalDiskBackend", "key_count": 5}
        workers = [
            {"worker_id": 2, "ip": "10.0.0.2", "liveness": "suspect", "locations": [memory]},
            {"worker_id": 1, "ip": "10.0.0.1", "liveness": "alive", "locations": [memory, disk], "plugin": True},
            {"worker_id": 0, "ip": "", "liveness": "alive", "locations": [], "unregistered": True},
        ]
        fleet = Fleet(a=gone, b=says({"instances": [{"instance_id": "vllm-a", "workers": workers}]}))
        async with fleet.client() as client:
            listed = (await client.instances()).raise_for_status()
        chunks = {"LocalCPUBackend": 4, "LocalDiskBackend": 5}
        self.assertEqual(listed.instances, (kvctrl.Instance("vllm-a", "10.0.0.1", ranks=2, chunks=chunks, is_suspect=True),))

    async def test_a_failure_is_not_an_empty_fleet(self) -> None:
        async with Fleet(a=gone).client() as client:
            listed = await client.instances()
        self.assertRaises(kvctrl.NoAnswer, listed.raise_for_status)


if __name__ == "__main__":
    unittest.main()
