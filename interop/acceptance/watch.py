"""What an operator sees: the problems in kvctrld status, the alerts of a real Prometheus, and the ERROR lines in the logs.

Each observation is a signal, a line of text such as "problem vanished" or "alert KvctrlReplicaDown".
"""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import tempfile
import threading
from typing import Any

from acceptance.machines import CLUSTER_DIR, Machine
from acceptance.pages import ROOT
from acceptance.shell import CommandFailed
from processes import wait_until

POLL_SECONDS = 2.0
# Matches "[ERROR] logger: message: details", in which the logger is optional, or the first line of a panic.
ERROR_LINE = re.compile(r"\[ERROR\] +(?:[\w.-]+: )?(?P<message>[^:]*)|^(?P<panic>panic:.*)")


class Watch:
    """Polls the cluster and Prometheus in the background, and collects the signals."""

    def __init__(self, workstation: Machine) -> None:
        self._workstation = workstation
        self._lock = threading.Lock()
        self._seen: dict[str, str] = {}  # signal -> its first detail, since the last call of take
        self._current: set[str] = set()
        self._polls = 0
        self._has_prometheus = False
        self._stop = threading.Event()

    def start(self) -> None:
        """Begins to poll."""
        threading.Thread(target=self._poll, daemon=True).start()

    def start_prometheus(self) -> None:
        """Starts Prometheus with the configuration from kvctrld init and the shipped rules."""
        with tempfile.TemporaryDirectory() as downloads:
            os.chmod(downloads, 0o755)  # apt-get downloads as a user of its own.
            subprocess.run(["apt-get", "download", "prometheus"], cwd=downloads, capture_output=True, check=True)
            package = os.path.join(downloads, os.listdir(downloads)[0])
            shutil.copy(package, self._workstation.path("/tmp/prometheus.deb"))
        shutil.copy(os.path.join(ROOT, "deploy", "alerts.yml"), self._workstation.path(f"{CLUSTER_DIR}/prometheus"))
        self._workstation.run(f"""dpkg-deb --fsys-tarfile /tmp/prometheus.deb | tar -x -C / ./usr/bin/prometheus ./usr/share/prometheus
            systemd-run --unit prometheus prometheus --config.file {CLUSTER_DIR}/prometheus/prometheus.yml""")
        self._workstation.run("until curl -sf http://localhost:9090/-/ready; do sleep 0.2; done")
        self._has_prometheus = True

    def stop(self) -> None:
        self._stop.set()

    def reload_targets(self) -> None:
        self._workstation.run("systemctl kill -s HUP prometheus")

    def await_targets(self) -> None:
        """Waits until Prometheus has scraped all its targets. Without that, silence would prove nothing."""
        def all_up() -> bool:
            try:
                targets = self._prometheus("targets")["activeTargets"]
            except CommandFailed:
                return False
            return bool(targets) and all(target["health"] == "up" for target in targets)
        wait_until("Prometheus to scrape all its targets", all_up, 120, interval=1)

    def report(self, signal: str, detail: str = "") -> None:
        with self._lock:
            if signal not in self._seen:
                print(f"    seen: {signal}: {detail}" if detail else f"    seen: {signal}", flush=True)
                self._seen[signal] = detail

    def has_seen(self, signal: str) -> bool:
        with self._lock:
            return signal in self._seen

    def take(self) -> dict[str, str]:
        """Returns the signals since the last call, with their details."""
        with self._lock:
            seen, self._seen = self._seen, {}
        return seen

    def current(self) -> set[str]:
        """Returns the problems, notices and alerts of a poll that begins after this call, including pending alerts."""
        polls = self._polls
        # The first poll to finish may have begun before this call.
        wait_until("the next poll", lambda: self._polls >= polls + 2, 120)
        return self._current

    def read_logs(self, machine: Machine) -> None:
        """Reports the ERROR lines that kvctrl has logged on a machine since the last call."""
        lines = machine.run("journalctl --sync; journalctl -q -o cat --cursor-file /run/cursor -u kvctrld -u kvctrld-agent")
        for line in lines.splitlines():
            if match := ERROR_LINE.search(line):
                message = match["message"] or match["panic"]
                self.report(f"error {message}", f"{machine.address}: {line}")

    def _poll(self) -> None:
        while not self._stop.wait(POLL_SECONDS):
            try:
                signals = self._problems()
                if self._has_prometheus:
                    signals.update(self._alerts())
            except (CommandFailed, subprocess.TimeoutExpired, ValueError) as why:
                signals = {"poll failed": str(why)}
            for signal, detail in signals.items():
                if not signal.startswith("pending ") and not self._stop.is_set():
                    self.report(signal, detail)
            self._current = set(signals)
            self._polls += 1

    def _problems(self) -> dict[str, str]:
        # The command prints the status, but exits with 1, while there is no leader. That is one of the problems.
        status = json.loads(self._workstation.run(f". {CLUSTER_DIR}/operator/env; kvctrld status --json || true"))
        signals = {}
        for problem in status["problems"]:
            kind = "problem" if problem["urgent"] else "notice"
            signals[f"{kind} {problem['code']}"] = problem["detail"]
        return signals

    def _alerts(self) -> dict[str, str]:
        signals = {}
        for alert in self._prometheus("alerts")["alerts"]:
            kind = "alert" if alert["state"] == "firing" else "pending"
            labels = alert["labels"]
            signals[f"{kind} {labels['alertname']}"] = json.dumps(labels)
        return signals

    def _prometheus(self, path: str) -> Any:
        return json.loads(self._workstation.run(f"curl -sSf -m 30 http://localhost:9090/api/v1/{path}"))["data"]
