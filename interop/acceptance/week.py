"""An ordinary week of the recommended deployment. Each step runs the manual's commands, and names the signals that it causes."""

from __future__ import annotations

import statistics
import time

from acceptance import audit, commands
from acceptance.commands import L1_GB, LIMIT_MIB, NODES
from acceptance.fleet import SMALL_NODE, Fleet
from acceptance.judge import Step
from acceptance.nodes import AGENT_DATA, CHUNK_KIB, Node
from acceptance.shell import CommandFailed

# The manual asks for room for ten seconds of writes. Each second, a turn stores two chunks on each of two workers.
LIMIT_SLACK_BYTES = 10 * 2 * 2 * CHUNK_KIB << 10
PURGED_TENANT = "tenant-a"
AGENT_RESTARTS = 20


def install(fleet: Fleet) -> None:
    fleet.install_replicas()
    fleet.watch.start_prometheus()
    fleet.watch.start()
    fleet.add_nodes("mp-1", "mp-2", "mp-3")
    fleet.watch.await_targets()
    _check_keys(fleet, fleet.nodes["mp-1"])


def _check_keys(fleet: Fleet, node: Node) -> None:
    """The engines' key must open the server, but not kvctrl. The agent must take no events without the API key."""
    key = '-H "Authorization: Bearer $(cat ~lmcache/engine.key)"'
    for request, want in {
        f"{key} http://127.0.0.1:8080/status": "200",
        "http://127.0.0.1:8080/status": "401",
        f"{key} --cacert /etc/kvctrl-agent/ca.crt https://10.0.0.1:9300/instances": "401",
        f"{key} --json {{}} http://127.0.0.1:9300/events": "401",
        "--json {} http://127.0.0.1:9300/events": "401",
    }.items():
        if (status := node.machine.run(f"curl -sS -m 30 -o /dev/null -w '%{{http_code}}' {request}")) != want:
            fleet.watch.report(f"status {status} instead of {want}", request)
    node.machine.run("runuser -u lmcache -- test ! -r /etc/kvctrl-agent/api.key")


def fill_caches(fleet: Fleet) -> None:
    """Sends requests quickly until every disk holds twice as much as an L1, which has then had to evict.

    That nearly fills the small disk. Another file takes the rest, and its agent must then restart and deliver without it.
    """
    with fleet.traffic.rush(0.05):
        fleet.expect("full caches", lambda: all(sum(node.files().values()) > 2 * L1_GB * 2**30 for node in fleet.nodes.values()), 600)
    small = fleet.nodes[SMALL_NODE]
    fleet.expect("the agent to find its disk full", lambda: "delivering them from memory" in small.machine.run(
        "cat /dev/zero >>/srv/filler || journalctl -q -u kvctrld-agent"))
    small.machine.run("systemctl restart kvctrld-agent")
    _await_events(fleet, small)


def _await_events(fleet: Fleet, node: Node) -> None:
    """Waits until the cluster has another batch from a server. Only that reveals the loss of an earlier one."""
    def last_batch() -> int:
        return int(audit.get(fleet.workstation, "/status")["ingest"]["streams"][node.name]["last_seq"])
    before = last_batch()
    fleet.expect(f"new events of {node.name}", lambda: last_batch() > before)


def limit_storage(fleet: Fleet) -> None:
    """Setting a limit takes a rolling restart of the replicas."""
    fleet.type(commands.LIMIT_STORAGE)
    _expect_disks_at_limit(fleet)


def _expect_disks_at_limit(fleet: Fleet) -> None:
    def is_at_limit(used: int) -> bool:
        return 0.7 * (LIMIT_MIB << 20) <= used <= (LIMIT_MIB << 20) + LIMIT_SLACK_BYTES
    fleet.expect("every disk to be at its limit", lambda: all(is_at_limit(sum(node.files().values())) for node in fleet.nodes.values()))


def restart_servers(fleet: Fleet) -> None:
    _restart_all(fleet, commands.RESTART_SERVERS)


def drain_and_restart_servers(fleet: Fleet) -> None:
    _restart_all(fleet, commands.DRAIN_AND_RESTART_SERVERS)


def _restart_all(fleet: Fleet, loop: str) -> None:
    runs = {name: node.process_id() for name, node in fleet.nodes.items()}
    fleet.type(loop)
    for name, node in fleet.nodes.items():
        if node.process_id() == runs[name]:
            fleet.watch.report("server not restarted", name)
    fleet.await_servers()
    _expect_disks_at_limit(fleet)


def scale_out(fleet: Fleet) -> None:
    fleet.type(f"kvctrld init ~/kvctrl-cluster --agent mp-4=10.0.0.{NODES['mp-4']}")
    fleet.add_nodes("mp-4")
    fleet.watch.reload_targets()
    fleet.watch.await_targets()


def scale_in(fleet: Fleet) -> None:
    fleet.traffic.remove("mp-4")
    fleet.type(commands.REMOVE_SERVER)
    fleet.watch.read_logs(fleet.nodes.pop("mp-4").machine)
    fleet.type("kvctrld init ~/kvctrl-cluster --remove mp-4")
    fleet.watch.reload_targets()
    fleet.await_servers()


def purge_tenant(fleet: Fleet) -> None:
    def files_of_tenant() -> list[str]:
        return [name for node in fleet.nodes.values() for name in node.files() if name.endswith(f"@{PURGED_TENANT}.data")]
    fleet.traffic.stop_tenant(PURGED_TENANT)
    if not files_of_tenant():
        fleet.watch.report("nothing to purge")
    try:
        fleet.type(commands.PURGE)
    except CommandFailed as failure:
        # A server that stops during a P2P read leaves its locks on the peer. The command's hint has the remedy.
        if "keeps keys that an engine is using" not in str(failure):
            raise
        print(failure, flush=True)
        fleet.type(commands.FORCED_PURGE)
    if left := files_of_tenant():
        fleet.watch.report("purge left files", f"{len(left)}, such as {left[0]}")


def take_backup(fleet: Fleet) -> None:
    fleet.type(commands.BACK_UP)


def renew_certificates(fleet: Fleet) -> None:
    def served() -> list[str]:
        return [fleet.workstation.run(f"openssl s_client -connect 10.0.0.{number}:9300 2>/dev/null | openssl x509 -noout -serial")
                for number in fleet.replicas]
    old = served()
    fleet.type(commands.RENEW_CERTIFICATES)
    fleet.expect("every replica to serve its new certificate", lambda: not set(served()) & set(old))


def crash_server(fleet: Fleet) -> None:
    fleet.nodes["mp-2"].machine.run("systemctl kill -s KILL lmcache; systemctl stop lmcache")
    survivors = [node for name, node in fleet.nodes.items() if name != "mp-2"]
    fleet.expect("its peers to drop it", lambda: all(len(node.get("/status")["p2p_peers"]) == 1 for node in survivors))
    fleet.expect_signal("problem vanished", 180)


def crash_replica(fleet: Fleet) -> None:
    """Kills the leader, and keeps it down until its alert fires. The server's alert needs this time too."""
    leader = fleet.machines[int(fleet.query("status")["leader"]["node_id"].removeprefix("n"))]
    leader.run("kill -9 $(systemctl show --value -p MainPID kvctrld); systemctl stop kvctrld")
    fleet.expect_signal("problem replica_silent", 60)
    fleet.expect_signal("alert KvctrlReplicaDown", 240)
    leader.run("systemctl start kvctrld")
    fleet.type(f'until curl -sf --cacert "$KVCTRL_CACERT" https://{leader.address}:9300/readyz; do sleep 1; done')


def upgrade_agents(fleet: Fleet) -> None:
    """Installs the package again on every GPU node, and then restarts one agent many times beside its busy server."""
    for node in fleet.nodes.values():
        agent, server = node.machine.unit("kvctrld-agent", "MainPID"), node.process_id()
        node.machine.run("dpkg -i /kvctrld_*.deb")
        if node.machine.unit("kvctrld-agent", "MainPID") == agent or node.process_id() != server:
            fleet.watch.report("upgrade did not restart just the agent", node.name)
    busy = fleet.nodes["mp-3"]
    with fleet.traffic.rush(0.3):
        for _ in range(AGENT_RESTARTS):
            busy.machine.run("systemctl restart kvctrld-agent")
            _await_events(fleet, busy)
    print(", ".join(f"{name} {mib:.0f} MiB" for name, mib in fleet.memory().items()), flush=True)


def replace_replica(fleet: Fleet) -> None:
    """Replaces n3 without touching an agent. One of them then loses its route to the other seeds, and must use n4."""
    fleet.machines.boot(4)
    fleet.type("kvctrld transfer n1")  # In the tutorial, n3 is not the leader either.
    fleet.type(commands.REPLACE_REPLICA + ". ~/kvctrl-cluster/operator/env")
    fleet.replicas = [1, 2, 4]
    fleet.watch.reload_targets()
    fleet.expect("the agents to learn of n4", lambda: all(
        "10.0.0.4" in node.machine.run(f"cat {AGENT_DATA}/replicas.json") for node in fleet.nodes.values()))
    node, seeds = fleet.nodes["mp-3"], "to 10.0.0.0/30 dport 9300 prohibit"
    node.machine.ip(f"rule add {seeds}")
    for _ in range(2):  # The first batch may have been on its way.
        _await_events(fleet, node)
    node.machine.ip(f"rule del {seeds}")


def repair_server(fleet: Fleet) -> None:
    fleet.expect_signal("alert KvctrlMPServerVanished", 420)
    fleet.nodes["mp-2"].machine.run("systemctl start lmcache")
    fleet.await_servers()
    _expect_disks_at_limit(fleet)


# The peers' requests fail or stall if they are using the server when it dies.
SERVER_DOWN = ("stalled *", "failed read *", "problem silent", "problem http_port_unreachable")
VANISHED = ("problem vanished", "alert KvctrlMPServerVanished")
DISK_FULL = ("problem l2_stores_failing", "alert KvctrlL2StoresFail")  # The problem outlasts the last failure.
REPLICA_DOWN = ("problem replica_silent", "alert KvctrlReplicaDown", "alert KvctrlMemberMissing",
                "error failed to heartbeat to", "error failed to appendEntries to")
# kvctrld init gives the CLI the new address before a replica listens there.
REPLICA_MISSING = ("notice few_replicas", "problem address_unusable")

STEPS = [
    Step("install", install),
    Step("fill the caches", fill_caches, leaves=DISK_FULL),
    Step("limit the storage", limit_storage, causes=("notice storage_settings_differ",), leaves=DISK_FULL),
    Step("restart the servers", restart_servers, causes=DISK_FULL),
    Step("drain and restart the servers", drain_and_restart_servers, causes=("notice drained",)),
    Step("scale out", scale_out),
    Step("scale in", scale_in, causes=("notice drained",)),
    Step("purge a tenant", purge_tenant),
    Step("take a backup", take_backup),
    Step("renew the certificates", renew_certificates),
    Step("a server crashes", crash_server, causes=SERVER_DOWN, leaves=VANISHED),
    Step("the leader crashes", crash_replica, causes=REPLICA_DOWN, leaves=VANISHED),
    # These two use the time until the server's alert fires.
    Step("upgrade the agents", upgrade_agents, leaves=VANISHED),
    Step("replace a replica", replace_replica, causes=REPLICA_MISSING, leaves=VANISHED),
    Step("the server returns", repair_server, causes=VANISHED),
]


def soak(minutes: int) -> list[Step]:
    """Returns the steps of a run in which nothing restarts once the caches are full and limited."""
    def measure(fleet: Fleet) -> None:
        samples = []
        for minute in range(minutes + 1):
            time.sleep(60 if minute else 0)
            samples.append(fleet.memory())
            print(f"minute {minute}: " + ", ".join(f"{name} {mib:.0f} MiB" for name, mib in samples[-1].items()), flush=True)
        # The first half is the warm-up, in which the Raft log and the histories fill.
        third_quarter, last_quarter = samples[minutes // 2:3 * minutes // 4 + 1], samples[3 * minutes // 4:]
        for name in samples[0]:
            before, after = (statistics.median(sample[name] for sample in part) for part in (third_quarter, last_quarter))
            if after > 1.1 * before:
                fleet.watch.report(f"memory of {name} grows", f"from {before:.0f} to {after:.0f} MiB")
    return [*STEPS[:3], Step("soak", measure, causes=DISK_FULL)]
