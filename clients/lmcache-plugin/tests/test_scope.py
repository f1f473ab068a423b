"""Tests the scope of a request against the vectors that kvctrl's own tests use."""

import json
import unittest
from pathlib import Path
from types import SimpleNamespace
from typing import cast

from kvctrl_lmcache import _request_fields
from kvctrl_lmcache._lmcache import Request, Scheduler
from kvctrl_lmcache._sharing import _scope

VECTORS = Path(__file__).resolve().parents[3] / "testdata" / "scopes.json"


def request(parameters: object = None, salt: str | None = None, adapter: dict[str, str] | None = None) -> Request:
    lora = adapter and SimpleNamespace(lora_name=adapter["name"], lora_path=adapter["path"])
    return cast(Request, SimpleNamespace(kv_transfer_params=parameters, cache_salt=salt, lora_request=lora))


class ScopeTest(unittest.TestCase):
    def test_vectors(self) -> None:
        for vector in json.loads(VECTORS.read_text(encoding="utf-8")):
            with self.subTest(vector["name"]):
                tags = vector["tags"]
                adapter = vector["adapter"]
                if _scope.ADAPTER_TAG in tags:  # Only kvctrl takes that tag from its clients.
                    words: _scope.Mask | None = _scope.mask(vector["cache_salt"], tags)
                else:
                    parameters = {_scope.TAG_PREFIX + name: value for name, value in tags.items()}
                    words = _scope.mask_of(request(parameters, salt=vector["cache_salt"], adapter=adapter))
                assert words is not None
                self.assertEqual(_scope.masked(vector["tokens"], words), vector["masked"])

    def test_client_cannot_choose_the_adapter(self) -> None:
        adapter = {"name": "sql", "path": "/adapters/sql"}
        honest = request(adapter=adapter)
        adapter_tag = _scope.adapter_tags(honest)["lora"]

        without_adapter = request({"lmcache.tag.lora": adapter_tag})
        self.assertEqual(_scope.mask_of(without_adapter), ())

        with_other_tag = request({"lmcache.tag.lora": "x"}, adapter=adapter)
        self.assertEqual(_scope.mask_of(with_other_tag), _scope.mask_of(honest))

    def test_tags_need_one_spelling(self) -> None:
        self.assertEqual(_scope.mask_of(request({"lmcache.tag.user": 7})), _scope.mask("", {"user": "7"}))
        for value in ["a"], {"a": 1}, None, 0.5, True:
            self.assertIsNone(_scope.mask_of(request({"lmcache.tag.user": value})))

    def test_only_the_salts_of_verify_share_a_scope(self) -> None:
        shared = _scope.mask("kvctrl-verify", {})
        for salt in "kvctrl-verify", "kvctrl-verify.", "kvctrl-verify.1", "kvctrl-verify.2":
            self.assertEqual(_scope.mask_of(request(salt=salt)), shared)
        for salt in "", "alice", "kvctrl", "kvctrl-verify-1", "kvctrl-verifyx.1", "KVCTRL-VERIFY.1", "a.kvctrl-verify.1":
            self.assertEqual(_scope.mask_of(request(salt=salt)), _scope.mask(salt, {}))
        tagged = request({"lmcache.tag.user": "a"}, salt="kvctrl-verify.1")
        self.assertNotEqual(_scope.mask_of(tagged), shared)

    def test_other_parameters_are_no_scope(self) -> None:
        untagged = request({"lmcache.skip_save": True, "do_remote_decode": True}, salt="")
        self.assertEqual(_scope.mask_of(untagged), ())
        self.assertEqual(_scope.without_tags({"lmcache.tag.user": "a", "lmcache.ttl": 5}), {"lmcache.ttl": 5})


class FieldsTest(unittest.TestCase):
    def added(self, parameters: object) -> object:
        added: list[Request] = []

        def record(_: Scheduler, accepted: Request) -> None:
            added.append(accepted)

        _request_fields.add_request(record, cast(Scheduler, None), request(parameters))
        return added[0].kv_transfer_params

    def test_keeps_what_a_prefill_proxy_sends(self) -> None:
        spec = {"req_id": "1", "receiver_host": "10.0.0.6", "receiver_init_port": [7300], "receiver_alloc_port": [7400]}
        self.assertEqual(self.added({"disagg_spec": spec, "ret_first_tok": True}), {"disagg_spec": spec, "ret_first_tok": True})

    def test_removes_only_the_invalid_field(self) -> None:
        shared = {"disagg_spec": {}, "lmcache.tag.user": "a"}
        self.assertEqual(self.added(shared), {"lmcache.tag.user": "a"})
        self.assertIn("disagg_spec", shared)
        self.assertIsNone(self.added("disagg_spec"))


if __name__ == "__main__":
    unittest.main()
