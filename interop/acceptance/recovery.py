"""The procedures that an operator rarely needs: upgrade, rollback, key rotation, and recovery from crashes and losses.

They restart the replicas more often than the alerts tolerate, so this part runs without Prometheus.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable

from acceptance import commands, recovery_checks
from acceptance.fleet import Fleet
from acceptance.judge import Step
from acceptance.machines import CLUSTER_DIR, HOME, Machine
from acceptance.pages import previous_release
from acceptance.recovery_checks import TENANT_WITH_QUOTA, check_equal

RESTART_REPLICAS = "on_replicas 'systemctl restart kvctrld'"
RESTART_AGENTS = "on_nodes 'systemctl restart kvctrld-agent'"


def install_previous_release(fleet: Fleet) -> None:
    shutil.copy(fleet.machines.previous_package(), fleet.workstation.path("/previous.deb"))
    _use_package(fleet, "/previous.deb")
    fleet.install_replicas()
    fleet.type(commands.SET_SMALL_LIMIT)
    fleet.type(commands.UPGRADE_FUNCTIONS)
    fleet.type(f"kvctrld quota {TENANT_WITH_QUOTA} 100GiB")
    fleet.watch.start()
    fleet.add_nodes("mp-1", "mp-2")


def _use_package(fleet: Fleet, path: str) -> None:
    fleet.workstation.run(f"rm -f {HOME}/*.deb {HOME}/*.backup; cp {path} {HOME}/kvctrld_package.deb")


def upgrade(fleet: Fleet) -> None:
    _use_package(fleet, "/kvctrld_*.deb")
    fleet.type(commands.HOLD_FORMAT_LEVEL)
    fleet.type(commands.UPGRADE_FILES)
    fleet.type(commands.CHECK_SETTINGS)
    fleet.type(commands.UPGRADE_PACKAGES)
    fleet.type(commands.UPGRADE_AGENTS)
    _check_versions(fleet, is_previous=False)


def roll_back(fleet: Fleet) -> None:
    _use_package(fleet, "/previous.deb")
    fleet.type(commands.ROLL_BACK_AGENTS)
    fleet.type(commands.ROLL_BACK)
    _check_versions(fleet, is_previous=True)


def _check_versions(fleet: Fleet, is_previous: bool) -> None:
    for machine, unit in _services(fleet):
        version = machine.run(f"/proc/{machine.unit(unit, 'MainPID')}/exe version")
        check_equal(fleet, f"previous release on {machine.address}", previous_release().commit[:7] in version, is_previous)


def _services(fleet: Fleet) -> list[tuple[Machine, str]]:
    replicas = [(fleet.machines[number], "kvctrld") for number in fleet.replicas]
    return replicas + [(node.machine, "kvctrld-agent") for node in fleet.nodes.values()]


def finish_upgrade(fleet: Fleet) -> None:
    """Upgrades again, and releases the format level. The new units must protect a key that was left readable."""
    fleet.type("on_replicas 'chmod o+r /etc/kvctrl/api.key' && on_nodes 'chmod o+r /etc/kvctrl-agent/api.key'")
    upgrade(fleet)
    fleet.type(f"kvctrld init ~/kvctrl-cluster --set format-level= && copy_files && {RESTART_REPLICAS}")
    for node in fleet.nodes.values():
        node.machine.run(commands.UPDATE_SERVER_UNIT)


def rotate_api_key(fleet: Fleet) -> None:
    old = _key(fleet, "api")
    fleet.type(commands.ROTATION_FUNCTIONS)
    fleet.type(commands.ADD_API_KEY)
    recovery_checks.check_secrets(fleet)
    fleet.type(commands.RESTART_TWO_SERVERS)
    recovery_checks.check_fleet(fleet)
    fleet.type(commands.REMOVE_API_KEY)
    fleet.type(commands.RESTART_TWO_SERVERS)
    replica_urls = [f"https://10.0.0.{number}:9300/instances" for number in fleet.replicas]
    _check_rotation(fleet, replica_urls + _server_urls(fleet), old, _key(fleet, "api"))


def rotate_engine_key(fleet: Fleet) -> None:
    old = _key(fleet, "engine")
    # As in an upgrade that adds a key, the copy then creates a file that only root can read.
    fleet.nodes["mp-2"].machine.run("rm /etc/kvctrl-agent/engine.key")
    fleet.type(commands.ROTATE_ENGINE_KEY)
    fleet.type(commands.RESTART_TWO_SERVERS)
    for node in fleet.nodes.values():
        fleet.traffic.remove(node.name)
        node.restart_engine()
        fleet.traffic.add(node)
        new = node.machine.run("runuser -u lmcache cat ~lmcache/engine.key").strip()
        _check_rotation(fleet, _server_urls(fleet), old, new)


def _key(fleet: Fleet, name: str) -> str:
    return fleet.workstation.run(f"cat {CLUSTER_DIR}/private/{name}.key").strip()


def _server_urls(fleet: Fleet) -> list[str]:
    return [f"http://{node.machine.address}:8080/status" for node in fleet.nodes.values()]


def _check_rotation(fleet: Fleet, urls: list[str], old: str, new: str) -> None:
    curl = f"curl -sS -m 30 -o /dev/null -w '%{{http_code}}' --cacert {CLUSTER_DIR}/operator/ca.crt"
    for url in urls:
        statuses = [fleet.workstation.run(f"{curl} -H 'Authorization: Bearer {key}' {url}") for key in (old, new)]
        check_equal(fleet, f"status of {url} with the old and the new key", statuses, ["401", "200"])


def lose_init_directory(fleet: Fleet) -> None:
    """A wrong key or setting would show only after the next restart."""
    fleet.workstation.run(f"rm -r {CLUSTER_DIR}")
    fleet.type(commands.RECREATE_INIT_DIRECTORY)
    recovery_checks.check_fleet(fleet)
    fleet.type(f"{RESTART_REPLICAS} && {RESTART_AGENTS}")


def crash(fleet: Fleet) -> None:
    """Go treats SIGABRT like a panic."""
    _abort(fleet, fleet.machines[1], "kvctrld")
    _abort(fleet, fleet.nodes["mp-2"].machine, "kvctrld-agent")


def _abort(fleet: Fleet, machine: Machine, unit: str) -> None:
    process = machine.unit(unit, "MainPID")
    limits = machine.run(f"cd /proc/{process}; awk '/core file/ {{ print $6 }}' limits; cat coredump_filter").split()
    check_equal(fleet, f"core limit and filter of {unit}", limits, ["0", "00000000"])
    machine.run(f"kill -ABRT {process}")
    fleet.expect(f"systemd to restart {unit}",
                 lambda: machine.unit(unit, "MainPID") not in ("0", process) and machine.unit(unit, "SubState") == "running")


def misconfigure(fleet: Fleet) -> None:
    _start_with(fleet, fleet.machines[2], "kvctrld", "KVCTRL_INSTANCE_TIMEOUT=invalid")
    _start_with(fleet, fleet.nodes["mp-2"].machine, "kvctrld-agent", "KVCTRL_SCAN_EVERY=invalid")


def _start_with(fleet: Fleet, machine: Machine, unit: str, invalid_setting: str) -> None:
    machine.run(f"echo {invalid_setting} >>/etc/default/{unit}; systemctl restart {unit} || true")
    fleet.expect(f"systemd to give up on {unit}", lambda: machine.unit(unit, "ActiveState") == "failed")
    check_equal(fleet, f"exit code of {unit}", machine.unit(unit, "ExecMainStatus"), "2")
    machine.run(f"sed -i /{invalid_setting}/d /etc/default/{unit}; systemctl start {unit}")


def lose_quorum(fleet: Fleet) -> None:
    _replace_machines(fleet, lost=[2, 3], new=[14, 15])
    _expect_advice(fleet, "to peers.json")
    fleet.machines[1].run("sed -i '1i umask 077' ~/.bashrc")  # as on a hardened system
    fleet.type(commands.RECOVER_QUORUM)
    fleet.type(commands.UPDATE_AGENTS_AFTER_RECOVERY)


def lose_all_replicas(fleet: Fleet) -> None:
    """Does not update the agents until the cluster has reported the servers as missing."""
    fleet.type(commands.BACK_UP)
    _replace_machines(fleet, lost=fleet.replicas, new=[11, 12, 13])
    fleet.type(commands.RESTORE)
    fleet.expect_signal("problem vanished", 240)
    _expect_advice(fleet, "restart every agent")
    fleet.type(commands.UPDATE_AGENTS_AFTER_RESTORE)


def restore_into_empty_cluster(fleet: Fleet) -> None:
    """Takes the manual's other way, for replicas that were all set up before the restore."""
    for command in ("systemctl stop kvctrld; rm -r /var/lib/kvctrl/*", "systemctl start kvctrld"):
        for number in fleet.replicas:
            fleet.machines[number].run(command)
    addresses = " ".join(f"10.0.0.{number}" for number in fleet.replicas)
    fleet.type(f"replicas='{addresses}'; on_replicas true")  # waits until they are ready
    fleet.type(commands.REPLACE_STATE)


def _replace_machines(fleet: Fleet, lost: list[int], new: list[int]) -> None:
    for number in new:
        fleet.machines.boot(number)
    fleet.machines.power_off(*lost)
    fleet.replicas = [number for number in fleet.replicas if number not in lost] + new


def _expect_advice(fleet: Fleet, text: str) -> None:
    def status() -> str:
        return fleet.workstation.run(f". {CLUSTER_DIR}/operator/env; kvctrld status || true")
    fleet.expect(f"kvctrld status to advise {text!r}", lambda: text in " ".join(status().split()))
    print(status(), flush=True)


def _step(name: str, procedure: Callable[[Fleet], None], causes: tuple[str, ...] = (), leaves: tuple[str, ...] = ()) -> Step:
    """Returns a step after which the fleet must be in working order."""
    def run(fleet: Fleet) -> None:
        procedure(fleet)
        recovery_checks.check_fleet(fleet)
    return Step(name, run, causes, leaves)


LEVEL_HELD = ("notice format_level_held",)
# A server's counters of lost events last until it restarts.
EVENTS_LOST = ("lost events of *", "notice incomplete")
REPLICA_DOWN = ("error failed to heartbeat to", "error failed to appendEntries to")
OUTAGE = (*REPLICA_DOWN, "poll failed", "notice forming", "problem address_unusable", "notice few_replicas")

STEPS = [
    _step("install the previous release", install_previous_release, causes=("notice storage_settings_differ",)),
    _step("upgrade", upgrade, leaves=LEVEL_HELD),
    _step("roll back", roll_back, causes=LEVEL_HELD),
    _step("finish the upgrade", finish_upgrade, causes=LEVEL_HELD),
    _step("rotate the API key", rotate_api_key),
    _step("rotate the engine key", rotate_engine_key),
    # The CLI has no credentials at first, and then trusts only the replicas that have their new files.
    _step("lose the init directory", lose_init_directory, causes=("poll failed", "problem address_unusable")),
    _step("crash", crash, causes=REPLICA_DOWN, leaves=EVENTS_LOST),
    _step("misconfigure", misconfigure, leaves=EVENTS_LOST),
    _step("lose the quorum", lose_quorum, causes=(*OUTAGE, "problem partitioned", "* no_quorum"), leaves=EVENTS_LOST),
    _step("lose all replicas", lose_all_replicas, causes=(*OUTAGE, "problem silent", "problem vanished"), leaves=EVENTS_LOST),
    _step("restore into an empty cluster", restore_into_empty_cluster, causes=OUTAGE, leaves=EVENTS_LOST),
]
