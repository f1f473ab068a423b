"""A test stand: one controller with its engines, and the requests that the steps send to it."""

import json
import os
import re
import subprocess

from engine import CHUNK, INSIDE, Engine
from processes import wait_until

CPU = "LocalCPUBackend"


class Stand:
    def __init__(self, controller, release, ports, engines=2):
        self.controller, self.release = controller, release
        self._ports = ports
        self.engines = [self.make_engine(f"inst{i}") for i in range(engines)]
        self.last_move = None
        self.remarks = []  # notes about the current step for the reader: values that differ in every run

    def make_engine(self, instance):
        return Engine(instance, self.release, self.controller.endpoint, self._ports, self.controller.run_dir)

    def start(self):
        self.controller.start()
        # One after the other, because LMCache prefers the instance that registered first.
        for engine in self.engines:
            engine.start()
            engine.wait_registered()

    def close(self):
        """Closes everything except the processes, which are ended together."""

    def wait_settled(self):
        for engine in self.engines:
            engine.wait_settled()

    def post(self, path, timeout=30, **body):
        return self.plain(*self.controller.endpoint.request("POST", path, body, timeout))

    def plain(self, status, body):
        """Returns an answer in the form in which it is compared: without parts that differ in every run."""
        if isinstance(body, dict):
            body.pop("event_id", None)
            body.pop("miss", None)  # why a lookup found nothing, which LMCache does not say
            body.pop("warnings", None)  # LMCache has none
            if status == 200 and len(body) == 1:
                body = next(iter(body.values()))
        body = json.loads(self._named_ports(json.dumps(body)))
        return body if status == 200 else {"status": status, "detail": detail(body)}

    def _named_ports(self, text):
        for engine in self.engines:
            text = re.sub(rf"127\.0\.0\.1:{engine.p2p_port}\b", f"{engine.instance}.p2p", text)
        return text

    def lookup(self, start, end):
        return self.post("/lookup", tokens=list(range(start, end)))

    def health(self):
        return {engine.instance: self.post("/health", instance_id=engine.instance) for engine in self.engines}

    def move(self, source, target, start, end, copy, location=CPU, timeout=30, source_location=CPU):
        """Moves a prompt, and checks the bytes that arrive."""
        body = {"old_position": [source, source_location], "new_position": [target, location],
                "tokens": list(range(start, end)), "should_copy": copy}
        status, answer = self.controller.endpoint.request("POST", "/move", body, timeout)
        if status == 200:
            self.last_move = answer["event_id"]
            next(engine for engine in self.engines if engine.instance == target).verify(start, end)
        return self.plain(status, answer)

    def on_tokens(self, path, prompt, **more):
        """Sends a command about a prompt in inst0's CPU cache."""
        return self.post(path, instance_id="inst0", location=CPU, tokens=list(range(*prompt)), **more)

    def confirmation(self, event_id):
        """Returns whether a move's destination has reported the chunks, once that is decided."""
        def decided():
            status, event = self.controller.endpoint.request("GET", f"/events/{event_id}")
            return self.plain(status, event) if status != 200 else event["confirmed"] != "awaited" and event["confirmed"]
        return wait_until(f"{event_id} is confirmed, or is not", decided, 60, self.controller.process)

    def store(self, engine, start, end):
        """Stores a prompt at an engine and waits until the controller has counted the chunks."""
        expected = self.keys(engine.instance) + (end - start) // CHUNK
        engine.store(start, end)
        self.wait_keys(engine.instance, expected)

    def wait_keys(self, instance, count, seconds=30):
        """Waits until the controller has counted the events of a change, so that each lookup needs only one request."""
        wait_until(f"{self.controller.name} counts {count} keys at {instance}",
                   lambda: self.keys(instance) == count, seconds, self.controller.process)

    def keys(self, instance):
        return self.keys_at(self.controller.endpoint, instance)

    def keys_at(self, endpoint, instance):
        _, stats = endpoint.request("GET", "/controller/key-stats")
        return sum(i["key_count"] for i in stats["instances"] if i["instance_id"] == instance)

    def workers(self, *fields):
        return self.workers_at(self.controller.endpoint, *fields)

    def workers_at(self, endpoint, *fields):
        infos = []
        for engine in self.engines:
            infos += self.plain(*endpoint.request("POST", "/query_worker_info", {"instance_id": engine.instance}))
        return [{field: info[field] for field in fields} for info in infos]

    def full_syncs(self):
        """Returns the reasons for all full syncs that the running engines were asked for."""
        return {engine.instance: engine.full_syncs() for engine in self.engines}

    def p2p_ask(self, start, end, *askers):
        return self.p2p_ask_at([self.controller.endpoint], start, end, *askers)[0]

    def p2p_ask_at(self, endpoints, start, end, *askers):
        addresses = ",".join(endpoint.address("reply") for endpoint in endpoints)
        command = [self.release.python, os.path.join(INSIDE, "p2p_ask.py"), addresses, str(start), str(end), *askers]
        # The script limits its wait for the answers. This limit is for importing PyTorch on a busy machine.
        done = subprocess.run(command, capture_output=True, text=True, timeout=600, env=self.release.env())
        if done.returncode:
            raise RuntimeError(f"p2p_ask.py: {done.stderr.strip()}")
        return json.loads(self._named_ports(done.stdout.splitlines()[-1]))


def detail(body):
    return body.get("detail", body) if isinstance(body, dict) else body
