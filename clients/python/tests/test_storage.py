import json
import unittest
from typing import Any
from unittest.mock import patch

import httpx

from fakes import Fleet, says
from kvctrl import Finding, NoAnswer, StorageProblem

COUNTS = {"deleted_keys": 0, "deleted_bytes": 0, "left_keys": 0, "released_pins": 0}
PENDING = {"purge_id": "a/b", "status": "pending", "obstacles": [], "warnings": [], **COUNTS}
DOWN = {
    "reason": "replica_unreachable",
    "subject": "n2",
    "keys": 0,
    "detail": "replica n2 has not confirmed",
    "advice": "start it",
}


def replies(*bodies: Any) -> Fleet:
    """A replica that sends the bodies in turn. For None, it has no leader."""
    remaining = list(bodies)

    async def answer(request: httpx.Request) -> httpx.Response:
        body = remaining.pop(0)
        if body is None:
            return httpx.Response(503, json={"detail": "no leader", "code": "no_leader"})
        return httpx.Response(200, json=body)

    return Fleet(a=answer)


@patch("kvctrl._storage.POLL_INTERVAL", 0)
class PurgeTest(unittest.IsolatedAsyncioTestCase):
    async def test_waits_through_a_leader_change(self) -> None:
        disk = {
            "instance_id": "mp-1",
            "storage": "mp-1/fs",
            "method": "scan",
            "location": "/l2",
            "store_id": "net:1",
            "time_us": 7,
        }
        result = {"status": "completed", "deleted_keys": 8, "verified": True, "scope": "s", "inspected": [disk]}
        fleet = replies(PENDING, None, PENDING, PENDING | result)
        async with fleet.client() as client:
            purged = (await client.purge(cache_salt="")).raise_for_status()
        self.assertEqual((purged.status, purged.deleted_keys, purged.verified), ("completed", 8, True))
        self.assertEqual(purged.scope, "s")
        self.assertEqual([vars(inspection) for inspection in purged.inspected], [disk])
        request = json.loads(fleet.asked[0].content)
        event_id = request.pop("event_id")
        self.assertRegex(event_id, "^Purge")
        self.assertEqual(request, {"cache_salt": "", "force": False})
        self.assertEqual(fleet.asked[-1].url.raw_path, b"/cache/purges/a%2Fb?consistency=linearizable")

    async def test_failure_names_the_replica(self) -> None:
        failed = PENDING | {"status": "failed", "error": DOWN["detail"], "obstacles": [DOWN]}
        async with replies(PENDING, failed).client() as client:
            purged = await client.purge(model_name="m", force=True)
        want = Finding("replica_unreachable", "n2", "replica n2 has not confirmed", "start it")
        self.assertEqual(purged.obstacles, (want,))
        with self.assertRaisesRegex(NoAnswer, "n2"):
            purged.raise_for_status()

    async def test_unverified_purge_is_an_error_unless_it_is_accepted(self) -> None:
        unverified = PENDING | {"status": "completed", "verified": False, "unverified": ["mp-1/fs"]}
        async with Fleet(a=says(unverified)).client() as client:
            with self.assertRaisesRegex(NoAnswer, "mp-1/fs.*require_verified=False"):
                (await client.purge(model_name="m")).raise_for_status()
            accepted = (await client.purge(model_name="m", require_verified=False)).raise_for_status()
        self.assertFalse(accepted.verified)

    async def test_unfinished_purge_is_an_error(self) -> None:
        async with Fleet(a=says(PENDING)).client() as client:
            self.assertIn("still running", (await client.purge(model_name="m", deadline=0)).error)


class StorageTest(unittest.IsolatedAsyncioTestCase):
    async def test_unknown_values_stay_none(self) -> None:
        shared = {
            "name": "shared/s3",
            "instance_id": None,
            "backend": "s3",
            "used_bytes": 5,
            "keys": 1,
            "limit_bytes": None,
            "evicted": None,
        }
        disk = shared | {
            "name": "mp-1/fs",
            "limit_bytes": 4,
            "evicted": {"limit": {"keys": 1, "bytes": 2}},
            "problems": [{"code": "pool_over_limit", "detail": "d", "advice": "a"}],
        }
        async with Fleet(a=says({"max_idle_seconds": None, "pools": [shared, disk]})).client() as client:
            first, second = (await client.storage()).raise_for_status().pools
        self.assertEqual((first.limit_bytes, first.evicted_bytes, first.problems), (None, None, ()))
        self.assertEqual((second.limit_bytes, second.evicted_bytes), (4, {"limit": 2}))
        self.assertEqual(second.problems, (StorageProblem("pool_over_limit", "d", "a"),))


if __name__ == "__main__":
    unittest.main()
