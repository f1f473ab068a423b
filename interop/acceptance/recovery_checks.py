"""What must hold after every recovery procedure."""

from __future__ import annotations

import shlex

from acceptance import audit
from acceptance.commands import SMALL_LIMIT_MIB
from acceptance.fleet import Fleet
from acceptance.machines import CLUSTER_DIR, Machine
from acceptance.nodes import Node
from acceptance.shell import CommandFailed

TENANT_WITH_QUOTA = "idle-tenant"  # Unlike the index, a quota cannot be rebuilt from the servers.
AS_NOBODY = "setpriv --reuid=nobody --regid=nogroup --clear-groups"


def check_fleet(fleet: Fleet) -> None:
    fleet.expect("three voters and all servers", lambda: _is_complete(fleet))
    fleet.await_servers()
    for node in fleet.nodes.values():
        _await_eviction(fleet, node)
    if TENANT_WITH_QUOTA not in _tenants_with_quota(fleet):
        fleet.watch.report("lost quota")
    check_secrets(fleet)


def check_equal(fleet: Fleet, what: str, got: object, want: object) -> None:
    if got != want:
        fleet.watch.report(f"unexpected {what}", f"got {got}, want {want}")


def _tenants_with_quota(fleet: Fleet) -> set[str]:
    tenants = fleet.query("quota")["by_cache_salt"]
    return {tenant["cache_salt"] for tenant in tenants if tenant["quota_exists"]}


def _is_complete(fleet: Fleet) -> bool:
    try:
        members = fleet.query("status")["nodes"]
        servers = audit.get(fleet.workstation, "/instances")["instances"]
    except CommandFailed:
        return False
    voters = [member for member in members if member["voter"] and member.get("reachable")]
    connected = {server["instance_id"] for server in servers if not server.get("unverified")}
    return len(voters) == len(members) == 3 and connected == set(fleet.nodes)


def _await_eviction(fleet: Fleet, node: Node) -> None:
    """Waits until kvctrl deletes files from the node's disk, and brings it within the limit."""
    seen: set[str] = set()

    def has_evicted() -> bool:
        files = node.files()
        seen.update(files)
        return len(files) < len(seen) and sum(files.values()) <= SMALL_LIMIT_MIB << 20
    fleet.expect(f"the limit to be enforced on {node.name}", has_evicted, 240)


def check_secrets(fleet: Fleet) -> None:
    """Reports the keys and tokens that an unrelated user can read on any machine, also in copies under other names."""
    secrets = fleet.workstation.run(f"cat {CLUSTER_DIR}/private/{{api.key,engine.key,*.token}}").strip()
    for machine in fleet.machines.all():
        readable = _readable_by_nobody(machine, _secret_files(machine, secrets))
        check_equal(fleet, f"readable secrets on {machine.address}", readable, [])


def _secret_files(machine: Machine, secrets: str) -> list[str]:
    """Returns the files that contain one of the lines of secrets, and kvctrl's key files."""
    copies = machine.run(f"grep -rlsF {shlex.quote(secrets)} /etc /home /tmp {CLUSTER_DIR} || true")
    keys = machine.run("find /etc -path '/etc/kvctrl*.key' || true")
    return copies.splitlines() + keys.splitlines()


def _readable_by_nobody(machine: Machine, files: list[str]) -> list[str]:
    """Returns those of the files that the user nobody can read."""
    machine.run(f"{AS_NOBODY} true")  # If setpriv did not work, every file would seem to be protected.
    return [file for file in files if machine.run(f"{AS_NOBODY} test -r {shlex.quote(file)} && echo yes || true")]
