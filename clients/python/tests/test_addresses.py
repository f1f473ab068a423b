import unittest

from fakes import Fleet, gone, hangs, says
from kvctrl._addresses import by_address

ENGINES = [
    {"instance_id": "i1", "workers": [{"ip": "10.0.0.1", "port": 1}, {"ip": "10.0.0.1", "port": 2}]},
    {"instance_id": "i2", "workers": [{"ip": "10.0.0.2", "port": 1}]},
    {"instance_id": "i3", "workers": [{"ip": "10.0.0.2", "port": 2}]},
    {"instance_id": "i4", "workers": []},
]
SERVERS = [{"instance_id": "mp-1", "ip": "fd00::5", "http_port": 8080}]


class AddressesTest(unittest.IsolatedAsyncioTestCase):
    def test_several_at_an_ip(self) -> None:
        """An IP address names an instance only if no other instance has it."""
        want = {"10.0.0.1": "i1", "10.0.0.1:1": "i1", "10.0.0.1:2": "i1", "10.0.0.2:1": "i2", "10.0.0.2:2": "i3"}
        self.assertEqual(by_address(ENGINES), want)

    def test_restarted(self) -> None:
        """The engine that was there before is listed until it expires."""
        old = {"instance_id": "old", "workers": [{"ip": "10.0.0.1", "port": 1, "liveness": "suspect"}]}
        new = {"instance_id": "new", "workers": [{"ip": "10.0.0.1", "port": 2, "liveness": "alive"}]}
        self.assertEqual(by_address([old, new]), {"10.0.0.1": "new", "10.0.0.1:1": "old", "10.0.0.1:2": "new"})
        self.assertEqual(by_address([old])["10.0.0.1"], "old")

    async def test_instance(self) -> None:
        fleet = Fleet(a=says({"instances": ENGINES + SERVERS}))
        async with fleet.client() as client:
            for address, want in (
                ("10.0.0.1", "i1"),
                ("10.0.0.1:8000", "i1"),
                ("http://10.0.0.1:8000/", "i1"),
                ("10.0.0.2:2", "i3"),
                ("10.0.0.2:8000", None),
                ("[fd00::5]:8000", "mp-1"),
                ("fd00::5", "mp-1"),
                ("elsewhere", None),
                ("", None),
                ("10.0.0.1:port", None),
                ("[", None),
            ):
                self.assertEqual(await client.instance(address), want, address)
            self.assertEqual(fleet.hosts(), "a")  # One request has served all the calls.

    async def test_all_have_plugin(self) -> None:
        unmodified = {"ip": "10.0.0.1", "port": 1}
        with_plugin = unmodified | {"plugin": True}
        for workers, want in (
            ([with_plugin], True),
            ([with_plugin, unmodified], False),
            ([], True),
        ):
            engine = {"instance_id": "i1", "workers": workers}
            async with Fleet(a=says({"instances": [engine, *SERVERS]})).client() as client:
                self.assertEqual(await client.all_have_plugin(), want, workers)

    async def test_no_answer(self) -> None:
        for bad in (hangs, gone, says([]), says({"detail": "no"}, 401)):
            async with Fleet(a=bad).client(deadline=0.001) as client:
                self.assertIsNone(await client.instance("10.0.0.1"))
                self.assertFalse(await client.all_have_plugin())
