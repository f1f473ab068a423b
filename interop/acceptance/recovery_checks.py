"""What must hold after every recovery procedure."""

from __future__ import annotations

import json
import shlex

from acceptance import audit
from acceptance.commands import SMALL_LIMIT_MIB
from acceptance.fleet import Fleet
from acceptance.machines import CLUSTER_DIR
from acceptance.nodes import Node
from acceptance.shell import CommandFailed

TENANT_WITH_QUOTA = "idle-tenant"  # Unlike the index, a quota cannot be rebuilt from the servers.


def check_fleet(fleet: Fleet) -> None:
    fleet.expect("three voters and all servers", lambda: _is_complete(fleet))
    fleet.await_servers()
    for node in fleet.nodes.values():
        _await_eviction(fleet, node)
    if TENANT_WITH_QUOTA not in json.dumps(fleet.query("quota")):
        fleet.watch.report("lost quota")
    check_secrets(fleet)


def check_equal(fleet: Fleet, what: str, got: object, want: object) -> None:
    if got != want:
        fleet.watch.report(f"unexpected {what}", f"got {got}, want {want}")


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
    secrets = shlex.quote(fleet.workstation.run(f"cat {CLUSTER_DIR}/private/{{api.key,engine.key,*.token}}").strip())
    as_nobody = "setpriv --reuid=nobody --regid=nogroup --clear-groups"
    for machine in fleet.machines.all():
        files = machine.run(f"""{as_nobody} true
            {{ grep -rlsF {secrets} /etc /home /tmp {CLUSTER_DIR} || true; find /etc -path '/etc/kvctrl*.key'; }} |
            while read -r file; do if {as_nobody} test -r "$file"; then echo "$file"; fi; done""")
        check_equal(fleet, f"readable secrets on {machine.address}", files.split(), [])
