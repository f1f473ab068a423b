"""Checks that a faulty peer harms only itself, and only while its fault lasts. The engines run on separate machines."""

from __future__ import annotations

import json
import os
import statistics
import subprocess
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager

from engine import INSIDE
from processes import wait_until
from real_vllm.in_process_fixture import CPU, DISK
from real_vllm.launcher import Launcher
from real_vllm.outputs import DO_NOT_STORE, HIT, SUFFIX, CheckFailed, OutputChecker, Prompt, expect, request, reset_prefix_cache
from real_vllm.peers_fixture import counted_reads, previous_plugin_variables
from real_vllm.peers_network import HANDSHAKE_PORT, REQUEST_PORT, WORKER_PORT, Network, Node
from real_vllm.round_robin import median_with_interval

STEPS = ("idle", "disk", "short_read", "previous_plugin", "bad_handshakes", "pickles", "rejecting_firewall", "dropping_firewall",
         "reset_connections", "dropped_connections", "frozen_source")

PAUSE_SECONDS = 30  # for which a rank skips a peer
RESUME_SECONDS = 60
CLEANUP_SECONDS = 240  # The plugin looks for departed peers once a minute.
IDLE_SECONDS = 20
MAX_IDLE_SHARE = 0.02  # of a core
GLOO_THREAD = "gloo_tcp_loop"
UNUSED_PORT = 8600
TIMED_PAIRS = 40
MAX_SLOWDOWN = 0.1
ADVICE = "engines must be able to reach each other on all ports"
REJECT, DROP = "-j REJECT --reject-with tcp-reset", "-j DROP"


class FaultsTest:
    """Two engines stay healthy throughout. A third one has the faults."""

    def __init__(self, launcher: Launcher, seed: int) -> None:
        self._launcher = launcher
        self._outputs = OutputChecker(seed)
        self._network = Network(launcher, self._outputs)
        self._healthy = self._network.add("healthy")
        self._bystander = self._network.add("bystander")
        self._faulty: Node | None = None

    def run(self, steps: list[str]) -> None:
        self._check_sharing(self._healthy, self._bystander)
        sockets = self._healthy.sockets()
        for step in steps:
            print(f"  {step}", flush=True)
            getattr(self, step)()
        self._stop_faulty()
        wait_until(f"{self._healthy.name} is back to {sockets} sockets", lambda: self._healthy.sockets() <= sockets, CLEANUP_SECONDS, interval=1)
        for text in "stays reserved", "Double free", "a read from peers has failed", "cannot read from peers":
            expect(f"whether {self._healthy.name} has logged {text!r}", text in self._healthy.process.log(), False)
        self._network.close()

    def idle(self) -> None:
        """Measures a whole engine that is connected to a peer. PyTorch's gloo threads poll in every vLLM, so they are counted apart."""
        start, before = time.monotonic(), self._healthy.cpu_seconds()
        time.sleep(IDLE_SECONDS)
        after, duration = self._healthy.cpu_seconds(), time.monotonic() - start
        shares = {thread: (seconds - before.get(thread, 0)) / duration for thread, seconds in after.items()}
        gloo = sum(share for (_, name), share in shares.items() if name == GLOO_THREAD)
        rest = sum(shares.values()) - gloo
        print(f"    an idle engine takes {rest:.1%} of a core, and its gloo threads another {gloo:.1%}", flush=True)
        expect(f"whether it takes less than {MAX_IDLE_SHARE:.0%} without them", rest < MAX_IDLE_SHARE, True)

    def disk(self) -> None:
        """A prompt that was read is on the reader's disk after it has left all CPU caches."""
        prompt = self._network.held_by(self._bystander)
        self._outputs.check(self._healthy.engine, prompt)
        self._network.wait_holds(self._healthy, prompt)

        def is_on_disk() -> bool:
            _, response = self._network.post("/query", model_name=self._launcher.installation.truncated_model, token_ids=prompt.tokens)
            return bool(response["instances"][self._healthy.name].get("disk") == prompt.hit)

        wait_until("the prompt reaches the reader's disk", is_on_disk)
        for node in self._healthy, self._bystander:
            self._network.post("/clear", instance_id=node.name, location=CPU)
        self._network.wait_holds(self._healthy, prompt, DISK)
        self._outputs.overwrite_blocks(self._healthy.engine)
        self._outputs.check(self._healthy.engine, prompt)

    def short_read(self) -> None:
        """A prompt that is shorter than min_retrieve_tokens is not transferred."""
        received = self._healthy.probes.received_chunks()
        self._outputs.check(self._healthy.engine, self._network.held_by(self._bystander, chunks=1), cached=0)
        expect("chunks that it has read", self._healthy.probes.received_chunks() - received, 0)

    def previous_plugin(self) -> None:
        self._stop_faulty()
        old = self._network.add("previous", previous_plugin_variables(self._launcher))
        self._check_sharing(self._healthy, old)
        old.process.terminate()

    def bad_handshakes(self) -> None:
        """Undecodable messages, a handshake with the engine itself, and one that is abandoned halfway."""
        ip = self._healthy.ip
        self._run_beside_bystander("bad_handshakes.py", f"{ip}:{HANDSHAKE_PORT}", f"{ip}:{REQUEST_PORT}")
        expect("whether the log names the peer", f"refused a request of the peer {self._bystander.ip}" in self._healthy.process.log(), True)
        self._check_sharing(self._healthy, self._bystander)

    def pickles(self) -> None:
        """A pickle that would create a file reaches each port as a request, and the engine's handshake as a response."""
        file = os.path.join(self._launcher.run_dir, "unpickled")
        addresses = [f"{self._healthy.ip}:{port}" for port in (HANDSHAKE_PORT, REQUEST_PORT, WORKER_PORT)]
        prompt = self._network.held_by(self._healthy)
        self._run_beside_bystander("pickles.py", file, *addresses, f"{self._bystander.ip}:{UNUSED_PORT}", json.dumps(prompt.tokens))
        expect("whether the file exists", os.path.exists(file), False)
        self._outputs.check(self._healthy.engine, prompt)
        self._check_sharing(self._healthy, self._bystander)

    def rejecting_firewall(self) -> None:
        """A new engine's firewall admits only the ports in its settings."""
        self._stop_faulty()
        self._check_fault(self._third().firewall(f"--syn {REJECT}"))

    def dropping_firewall(self) -> None:
        self._stop_faulty()
        self._check_fault(self._third().firewall(f"--syn {DROP}"))

    def reset_connections(self) -> None:
        self._check_sharing(self._healthy, self._third())
        self._check_fault(self._third().firewall(REJECT), begins_in_transfer=True)

    def dropped_connections(self) -> None:
        self._check_sharing(self._healthy, self._third())
        self._check_fault(self._third().firewall(DROP), begins_in_transfer=True)

    def frozen_source(self) -> None:
        """The source of a move freezes during the transfer. The destination keeps serving its other peers."""
        source, destination = self._third(), self._healthy
        prompt = self._network.held_by(source)
        with ThreadPoolExecutor(1) as pool:
            with destination.probes.enabled("hold"):
                self._start_transfer(destination, lambda: pool.submit(self._network.copy, prompt, source, destination))
                with source.frozen():
                    destination.probes.disable("hold")
                    self._check_sharing(destination, self._bystander)
            self._network.wait_holds(destination, prompt)
        self._outputs.check(destination.engine, prompt)

    def _run_beside_bystander(self, script: str, *arguments: str) -> None:
        command = [os.path.join(self._launcher.installation.bin_dir, "python3"), os.path.join(INSIDE, script), *arguments]
        result = subprocess.run([*self._bystander.machine.enter, *command], env=self._launcher.env | {"UCX_NET_DEVICES": "eth0"},
                                capture_output=True, text=True)
        expect(f"exit code of {script}, which has printed {result.stderr[-2000:]!r}", result.returncode, 0)

    def _check_fault(self, fault: AbstractContextManager[None], begins_in_transfer: bool = False) -> None:
        """Behind a firewall that blocks only new connections, transfers may work, because UCX can reuse those that the faulty engine opens."""
        healthy, faulty = self._healthy, self._third()
        prompts = [self._network.held_by(faulty) for _ in range(4)]
        log_offset, start, failures = len(healthy.process.log()), time.monotonic(), self._failed_reads()
        with ThreadPoolExecutor(1) as pool, healthy.probes.enabled("hold"):
            if begins_in_transfer:
                self._start_transfer(healthy, lambda: pool.submit(self._reads, healthy, prompts[0]))
            with fault:
                healthy.probes.disable("hold")
                pool.shutdown()
                reads = [self._reads(faulty, self._network.held_by(healthy)), *(self._reads(healthy, prompt) for prompt in prompts[1:])]
                self._check_time_to_first_token()
                failures, seconds = self._failed_reads() - failures, time.monotonic() - start
                print(f"    requests that have waited for the peer in {seconds:.0f} s: {failures}", flush=True)
                expect(f"whether at most one request in {PAUSE_SECONDS} s has waited", failures <= 1 + seconds // PAUSE_SECONDS, True)
                errors = [self._network.copy(self._network.held_by(source), source, destination)
                          for source, destination in ((faulty, healthy), (healthy, faulty))]
                print(f"    {reads.count(False)} of {len(reads)} reads and {sum(map(bool, errors))} of {len(errors)} moves have failed", flush=True)
                if begins_in_transfer:
                    expect("whether the fault stops all reads and moves", (any(reads), all(errors)), (False, True))
                expect(f"whether a move's error has the advice, in {errors}", ADVICE in "".join(errors), any(errors))
                self._check_sharing(healthy, self._bystander)
                if failures or errors[0]:  # A transfer to the healthy engine has failed.
                    lines = healthy.process.log()[log_offset:].splitlines()
                    expect("whether the log names the peer, with the advice", any(faulty.ip in line and ADVICE in line for line in lines), True)
        self._check_resumption(healthy, faulty)

    def _check_resumption(self, first: Node, second: Node) -> None:
        start = time.monotonic()
        pending = [(first, self._network.held_by(second)), (second, self._network.held_by(first))]
        while pending:
            seconds = time.monotonic() - start
            if seconds > RESUME_SECONDS:
                raise CheckFailed(f"{pending[0][0].name} does not read {seconds:.0f} s after the end of the fault")
            pending = [(reader, prompt) for reader, prompt in pending if not self._reads(reader, prompt)]
            time.sleep(2 if pending else 0)
        print(f"    reads have resumed after {seconds:.0f} s", flush=True)
        self._check_sharing(first, second)

    def _check_sharing(self, first: Node, second: Node) -> None:
        """Checks a read and a move in each direction."""
        for source, destination in (first, second), (second, first):
            expect(f"whether {destination.name} reads from {source.name}", self._reads(destination, self._network.held_by(source)), True)
            prompt = self._network.held_by(source)
            expect(f"error of a copy from {source.name} to {destination.name}", self._network.copy(prompt, source, destination), "")
            self._network.wait_holds(destination, prompt)
            self._outputs.check(destination.engine, prompt)

    def _reads(self, reader: Node, prompt: Prompt) -> bool:
        """Checks a prompt's output, and reports whether it has hit. Only a read can add it to the engine's cache."""
        reset_prefix_cache(reader.engine)
        return self._outputs.check_with_fields(reader.engine, prompt, DO_NOT_STORE) == prompt.hit

    def _check_time_to_first_token(self) -> None:
        """Compares the healthy engine with its twin, which has no contact with the faulty one.

        The machine's load changes either time by far more than a fault may, so requests alternate, and only their ratios count.
        """
        nodes, usual, slowdowns = [self._healthy, self._bystander], [], []
        for _ in range(TIMED_PAIRS):
            nodes.reverse()
            seconds = {node.name: self._time_miss(node) for node in nodes}
            usual.append(seconds[self._bystander.name])
            slowdowns.append(seconds[self._healthy.name] / usual[-1] - 1)
        median, low, high = median_with_interval(slowdowns)
        print(f"    the time to first token changes by {median:+.1%} (95% confidence interval {low:+.1%} to {high:+.1%}) "
              f"from {statistics.median(usual) * 1000:.0f} ms", flush=True)
        expect(f"whether it has grown by more than {MAX_SLOWDOWN:.0%}, beyond noise", low > MAX_SLOWDOWN, False)

    def _time_miss(self, node: Node) -> float:
        tokens = self._outputs.random_tokens(HIT) + SUFFIX
        start = time.monotonic()
        request(node.engine, tokens, max_tokens=1, **DO_NOT_STORE)
        return time.monotonic() - start

    def _failed_reads(self) -> int:
        return sum(counted_reads(self._healthy.engine, result) for result in ("timeout", "failed"))

    def _start_transfer(self, node: Node, start: Callable[[], object]) -> None:
        received = node.probes.received_chunks()
        start()
        wait_until(f"{node.name} begins a transfer", lambda: node.probes.received_chunks() > received)

    def _third(self) -> Node:
        self._faulty = self._faulty or self._network.add("faulty")
        return self._faulty

    def _stop_faulty(self) -> None:
        if self._faulty:
            self._faulty.process.terminate()
        self._faulty = None
