"""The clean Debian machines of scripts/machines.sh, and the workstation from which a reader manages them."""

from __future__ import annotations

import os
import shlex
import subprocess

from acceptance.pages import ROOT, Block, previous_release
from acceptance.shell import CommandFailed, Shell
from processes import wait_until

WORKSTATION = 9
HOME = "/root/kvctrl"  # the reader's working directory, with the Debian package
CLUSTER_DIR = "/root/kvctrl-cluster"  # what kvctrld init writes on the workstation


class Machine:
    """A machine with the address 10.0.0.N."""

    def __init__(self, number: int, init_pid: int) -> None:
        self.address = f"10.0.0.{number}"
        self._init_pid = init_pid

    def command(self, *words: str) -> list[str]:
        """Returns a command that runs a program as root on this machine."""
        return ["nsenter", "-t", str(self._init_pid), "-a", "env", "-i", "HOME=/root", "DEBIAN_FRONTEND=noninteractive",
                "PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", *words]

    def run(self, commands: str) -> str:
        """Runs shell commands, and returns their standard output."""
        done = subprocess.run(self.command("bash", "-ec", commands), stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=120)
        if done.returncode:
            raise CommandFailed(f"exit code {done.returncode} on {self.address}:\n{commands}\n{done.stdout}{done.stderr}")
        return done.stdout

    def ip(self, arguments: str) -> None:
        """Changes the machine's network with this one's ip command."""
        subprocess.run(["nsenter", "-t", str(self._init_pid), "-n", "ip", *arguments.split()], check=True)

    def path(self, path: str) -> str:
        """Returns the path under which this process sees one of the machine's files."""
        return f"/proc/{self._init_pid}/root{path}"

    def write(self, path: str, text: str, mode: int = 0o644) -> None:
        os.makedirs(os.path.dirname(self.path(path)), exist_ok=True)
        with open(self.path(path), "w", encoding="utf-8") as file:
            file.write(text)
        os.chmod(self.path(path), mode)

    def unit(self, unit: str, name: str) -> str:
        """Returns a property of a systemd unit."""
        return self.run(f"systemctl show --value -p {name} {unit}").strip()


class Machines:
    """A network of machines. It begins with the workstation, from which root can log in to the others."""

    def __init__(self) -> None:
        self._host = Shell(["bash"])
        self._running: dict[int, Machine] = {}
        self._terminal: Shell | None = None

    def prepare(self, *packages: str) -> None:
        """Builds the package, and the system that all machines start with. They can also install the given Debian packages."""
        self._host.run(f"""cd {shlex.quote(ROOT)}
            . scripts/machines.sh
            make release >"$dir/release" 2>&1 & release=$!
            debian
            wait $release || {{ tail "$dir/release"; fail "make release failed"; }}
            machines {shlex.join(packages)}
            ssh-keygen -q -t ed25519 -N "" -f "$dir/key" """, seconds=1800)
        # From here on, other work on this machine must not look like a stalled server.
        self._host.run(f"prioritize $$ {os.getpid()}")

    def previous_package(self) -> str:
        """Returns the path of the previous release's package, which is built from the Git history once."""
        release = previous_release()
        path = os.path.join(ROOT, ".interop", f"kvctrld_{release.commit}.deb")
        if not os.path.exists(path):
            self._host.run(f"""mkdir "$dir/previous"
                git archive -o "$dir/previous.tar" {release.commit}
                tar -xf "$dir/previous.tar" -C "$dir/previous"
                "$dir/previous/scripts/release.sh" {release.version} {release.commit}
                install -D -m 644 "$dir"/previous/dist/*.deb {shlex.quote(path)}""", seconds=1800)
        return path

    def reset(self) -> None:
        """Replaces all machines with a new workstation."""
        self._close_terminal()
        self.power_off(*self._running)
        workstation = self.boot(WORKSTATION)
        workstation.write("/root/.ssh/id_ed25519", self._host.run('cat "$dir/key"'), 0o600)
        workstation.write("/root/.ssh/config", "StrictHostKeyChecking accept-new\nLogLevel error\n")
        workstation.run(f"mkdir {HOME} && cp /kvctrld_*.deb {HOME}")
        self._terminal = Shell(workstation.command("bash"))
        self._terminal.run(f"cd {HOME}")

    def boot(self, number: int, shared: tuple[str, ...] = ()) -> Machine:
        """Starts a new machine. It sees the shared directories of this one under the same paths."""
        output = self._host.run(f"machine {number} {shlex.join(shared)}; echo $init")
        machine = self._running[number] = Machine(number, int(output.split()[-1]))
        machine.write("/root/.ssh/authorized_keys", self._host.run('cat "$dir/key.pub"'), 0o600)
        return machine

    def power_off(self, *numbers: int) -> None:
        for number in numbers:
            self._host.run(f"power_off {number}")
            del self._running[number]

    def __getitem__(self, number: int) -> Machine:
        return self._running[number]

    def all(self) -> list[Machine]:
        return list(self._running.values())

    def type(self, commands: str) -> str:
        """Runs commands in the reader's shell on the workstation, and returns their output."""
        assert self._terminal
        print("$ " + commands.strip().replace("\n", "\n> "), flush=True)
        return self._terminal.run(commands, seconds=600)

    def follow(self, block: Block) -> None:
        """Runs a block of the manual. If it has sample output, the block is repeated until its output matches."""
        if not block.sample:
            self.type(block.commands)
            return
        print("$ " + block.commands.strip().replace("\n", "\n> "), flush=True)
        output = ""

        def is_shown() -> bool:
            nonlocal output
            assert self._terminal
            try:
                output = self._terminal.run(block.commands)
            except CommandFailed as failure:
                output = str(failure)
                return False
            return block.is_shown_by(output)

        try:
            wait_until(f"the page's sample output:\n{block.sample}", is_shown, 120, interval=1)
        finally:
            print(output, end="", flush=True)

    def close(self) -> None:
        self._host.close()
        self._close_terminal()

    def _close_terminal(self) -> None:
        if self._terminal:
            self._terminal.close()
            self._terminal = None
