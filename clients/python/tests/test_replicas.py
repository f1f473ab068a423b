import unittest

from kvctrl._replicas import FIRST_REST, LONGEST_REST, Replicas


class OrderTest(unittest.TestCase):
    def setUp(self) -> None:
        self.now = 1000.0
        self.replicas = Replicas("abc", lambda: self.now)
        self.a, self.b, self.c = self.replicas.order()

    def order(self) -> str:
        return "".join(replica.url for replica in self.replicas.order())

    def test_well_ones_first(self) -> None:
        self.a.failed()
        self.assertEqual(self.order(), "bca")
        self.now += 0.01
        self.b.failed()
        self.c.failed()
        self.assertEqual(self.order(), "abc")
        self.c.succeeded()
        self.assertEqual(self.order(), "cab")

    def test_trial(self) -> None:
        """After its backoff, a failed replica is probed by only one request. If that succeeds, it regains its place."""
        self.a.failed()
        self.assertIsNone(self.replicas.on_trial())
        self.now += FIRST_REST
        self.assertIs(self.replicas.on_trial(), self.a)
        self.assertIsNone(self.replicas.on_trial())
        self.a.succeeded()
        self.assertEqual(self.order(), "abc")

    def test_rests_grow(self) -> None:
        for _ in range(100):  # requests that fail together count once
            self.a.failed()
        self.assertEqual(self.a.rests_until, self.now + FIRST_REST)
        for _ in range(20):
            self.now = self.a.rests_until
            self.a.failed()
        self.assertEqual(self.a.rests_until, self.now + LONGEST_REST)

    def test_nobody_is_well(self) -> None:
        """If all replicas have failed, none needs a probe, because ordinary requests go to all of them."""
        for replica in (self.a, self.b, self.c):
            replica.failed()
        self.now += FIRST_REST
        self.assertIsNone(self.replicas.on_trial())
