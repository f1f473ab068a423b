"""The operations and failures of an ordinary week, on the recommended deployment.

Each step runs the manual's commands. STEPS lists the problems, alerts and errors that each may cause; watch.py calls
these signals. Any other signal fails the step.
"""

from __future__ import annotations

import statistics
import time

from acceptance import audit, commands
from acceptance.commands import L1_GB, LIMIT_MIB, NODES
from acceptance.fleet import SMALL_NODE, Fleet
from acceptance.judge import Step
from acceptance.nodes import AGENT_DATA, CHUNK_KIB, Node
from acceptance.shell import CommandFailed

# A disk may exceed its limit by ten seconds of writes. Each second, an engine stores two chunks on each of two workers.
LIMIT_SLACK_BYTES = 10 * 2 * 2 * CHUNK_KIB * 1024
LIMIT_BYTES = LIMIT_MIB * 2**20
L1_BYTES = L1_GB * 2**30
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
    """Checks that the MP server accepts the engine key, and that the replicas and the agent do not."""
    engine_key = '-H "Authorization: Bearer $(cat ~lmcache/engine.key)"'
    server = "http://127.0.0.1:8080/status"
    replica = "--cacert /etc/kvctrl-agent/ca.crt https://10.0.0.1:9300/instances"
    agent = "--json {} http://127.0.0.1:9300/events"
    expected_statuses = {
        f"{engine_key} {server}": "200",
        server: "401",
        f"{engine_key} {replica}": "401",
        f"{engine_key} {agent}": "401",
        agent: "401",
    }
    for request, want in expected_statuses.items():
        status = node.machine.run(f"curl -sS -m 30 -o /dev/null -w '%{{http_code}}' {request}")
        if status != want:
            fleet.watch.report(f"status {status} instead of {want}", request)
    node.machine.run("runuser -u lmcache -- test ! -r /etc/kvctrl-agent/api.key")


def fill_caches(fleet: Fleet) -> None:
    """Sends requests quickly until every disk holds twice the size of L1, so that every L1 has had to evict.

    That nearly fills the small node's disk, and a filler file takes the rest. The node's agent must still restart and
    deliver events.
    """
    def are_caches_full() -> bool:
        return all(_disk_usage(node) > 2 * L1_BYTES for node in fleet.nodes.values())

    with fleet.traffic.rush(pause_seconds=0.05):
        fleet.expect("full caches", are_caches_full, seconds=600)

    small = fleet.nodes[SMALL_NODE]

    def agent_finds_disk_full() -> bool:
        # cat fails as soon as the disk is full.
        log = small.machine.run("cat /dev/zero >>/srv/filler || journalctl -q -u kvctrld-agent")
        return "delivering them from memory" in log

    fleet.expect("the agent to find its disk full", agent_finds_disk_full)
    small.machine.run("systemctl restart kvctrld-agent")
    _await_events(fleet, small)


def _disk_usage(node: Node) -> int:
    return sum(node.files().values())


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
    def is_at_limit(node: Node) -> bool:
        return 0.7 * LIMIT_BYTES <= _disk_usage(node) <= LIMIT_BYTES + LIMIT_SLACK_BYTES
    fleet.expect("every disk to be at its limit", lambda: all(is_at_limit(node) for node in fleet.nodes.values()))


def restart_servers(fleet: Fleet) -> None:
    _restart_all(fleet, commands.RESTART_SERVERS)


def drain_and_restart_servers(fleet: Fleet) -> None:
    _restart_all(fleet, commands.DRAIN_AND_RESTART_SERVERS)


def _restart_all(fleet: Fleet, loop: str) -> None:
    old_ids = {name: node.process_id() for name, node in fleet.nodes.items()}
    fleet.type(loop)
    for name, node in fleet.nodes.items():
        if node.process_id() == old_ids[name]:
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
    removed = fleet.nodes.pop("mp-4")
    fleet.watch.read_logs(removed.machine)
    fleet.type("kvctrld init ~/kvctrl-cluster --remove mp-4")
    fleet.watch.reload_targets()
    fleet.await_servers()


def purge_tenant(fleet: Fleet) -> None:
    def files_of_tenant() -> list[str]:
        suffix = f"@{PURGED_TENANT}.data"
        return [name for node in fleet.nodes.values() for name in node.files() if name.endswith(suffix)]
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
    def serial_number(replica: int) -> str:
        connect = f"openssl s_client -connect 10.0.0.{replica}:9300 2>/dev/null"
        return fleet.workstation.run(f"{connect} | openssl x509 -noout -serial")

    def serial_numbers() -> set[str]:
        return {serial_number(replica) for replica in fleet.replicas}

    old = serial_numbers()
    fleet.type(commands.RENEW_CERTIFICATES)
    fleet.expect("every replica to serve its new certificate", lambda: serial_numbers().isdisjoint(old))


def crash_server(fleet: Fleet) -> None:
    fleet.nodes["mp-2"].machine.run("systemctl kill -s KILL lmcache; systemctl stop lmcache")
    survivors = [node for name, node in fleet.nodes.items() if name != "mp-2"]
    fleet.expect("its peers to drop it", lambda: all(len(node.get("/status")["p2p_peers"]) == 1 for node in survivors))
    fleet.expect_signal("problem vanished", 180)


def crash_replica(fleet: Fleet) -> None:
    """Kills the leader, and keeps it down until its alert fires. The crashed MP server stays down too."""
    leader_id = fleet.query("status")["leader"]["node_id"]
    leader = fleet.machines[int(leader_id.removeprefix("n"))]  # Replica nN runs on machine N.
    leader.run("kill -9 $(systemctl show --value -p MainPID kvctrld); systemctl stop kvctrld")
    fleet.expect_signal("problem replica_silent", 60)
    fleet.expect_signal("alert KvctrlReplicaDown", 240)
    leader.run("systemctl start kvctrld")
    fleet.type(f'until curl -sf --cacert "$KVCTRL_CACERT" https://{leader.address}:9300/readyz; do sleep 1; done')


def upgrade_agents(fleet: Fleet) -> None:
    """Installs the package again on every GPU node, and then restarts one agent many times beside its busy server."""
    for node in fleet.nodes.values():
        old_agent = node.machine.unit("kvctrld-agent", "MainPID")
        old_server = node.process_id()
        node.machine.run("dpkg -i /kvctrld_*.deb")
        if node.machine.unit("kvctrld-agent", "MainPID") == old_agent or node.process_id() != old_server:
            fleet.watch.report("upgrade did not restart just the agent", node.name)
    busy = fleet.nodes["mp-3"]
    with fleet.traffic.rush(pause_seconds=0.3):
        for _ in range(AGENT_RESTARTS):
            busy.machine.run("systemctl restart kvctrld-agent")
            _await_events(fleet, busy)
    print(_format_memory(fleet.memory()), flush=True)


def _format_memory(memory: dict[str, float]) -> str:
    return ", ".join(f"{name} {mib:.0f} MiB" for name, mib in memory.items())


def replace_replica(fleet: Fleet) -> None:
    """Replaces n3 with n4, without reconfiguring the agents. They must discover n4 and be able to use it."""
    fleet.machines.boot(4)
    fleet.type("kvctrld transfer n1")  # In the tutorial, n3 is not the leader either.
    fleet.type(commands.REPLACE_REPLICA + ". ~/kvctrl-cluster/operator/env")
    fleet.replicas = [1, 2, 4]
    fleet.watch.reload_targets()

    def knows_n4(node: Node) -> bool:
        return "10.0.0.4" in node.machine.run(f"cat {AGENT_DATA}/replicas.json")

    fleet.expect("the agents to learn of n4", lambda: all(knows_n4(node) for node in fleet.nodes.values()))

    # Cut one agent off from the replicas in its configuration, 10.0.0.1 to 10.0.0.3.
    node = fleet.nodes["mp-3"]
    block_old_replicas = "to 10.0.0.0/30 dport 9300 prohibit"
    node.machine.ip(f"rule add {block_old_replicas}")
    for _ in range(2):  # The first batch may have been sent before the rule took effect.
        _await_events(fleet, node)
    node.machine.ip(f"rule del {block_old_replicas}")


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
    # The next two steps run while the crashed server's alert is still pending, which saves time.
    Step("upgrade the agents", upgrade_agents, leaves=VANISHED),
    Step("replace a replica", replace_replica, causes=REPLICA_MISSING, leaves=VANISHED),
    Step("the server returns", repair_server, causes=VANISHED),
]


def soak(minutes: int) -> list[Step]:
    """Returns the steps of a run in which nothing restarts once the caches are full and limited."""
    def measure(fleet: Fleet) -> None:
        samples = []
        for minute in range(minutes + 1):
            if minute > 0:
                time.sleep(60)
            memory = fleet.memory()
            samples.append(memory)
            print(f"minute {minute}: {_format_memory(memory)}", flush=True)

        # Ignore the first half of the run, in which the Raft log and the histories fill.
        half = minutes // 2
        three_quarters = 3 * minutes // 4
        third_quarter = samples[half:three_quarters + 1]
        last_quarter = samples[three_quarters:]
        for name in samples[0]:
            before = statistics.median(sample[name] for sample in third_quarter)
            after = statistics.median(sample[name] for sample in last_quarter)
            if after > 1.1 * before:
                fleet.watch.report(f"memory of {name} grows", f"from {before:.0f} to {after:.0f} MiB")

    preparation = STEPS[:3]  # install, fill the caches and limit the storage
    return [*preparation, Step("soak", measure, causes=DISK_FULL)]
