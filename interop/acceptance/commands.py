"""The manual's commands for week.py and recovery.py, and every way in which the test changes them.

block(page, heading, text) finds a shell block in docs/. Its commands are used as they are, or adapted by replacing
strings. The replacements change sizes, names and addresses, and let the commands run without a GPU. In addition, a
failed drain fails the test, whereas the manual continues.
"""

from __future__ import annotations

import re

from acceptance.pages import block, previous_release

L1_GB = 0.0625
LIMIT_MIB = 96
SMALL_LIMIT_MIB = 24  # for the recovery procedures, whose light traffic must reach the limit soon
# The machine number of each GPU node. Machine N has the address 10.0.0.N. The week adds mp-4 and removes it again.
NODES = {"mp-1": 5, "mp-2": 6, "mp-3": 7, "mp-4": 8}

_FIRST_AGENTS = ",".join(f"{name}=10.0.0.{NODES[name]}" for name in ("mp-1", "mp-2", "mp-3"))
_SMALL_LIMIT = {"5GiB": f"{SMALL_LIMIT_MIB}MiB"}
# Shrinks L1 and allocates it at startup, because lazy allocation needs CUDA. It also removes the check of the CUDA
# kernels, which are not used and need not match this environment's PyTorch.
_EDIT_UNIT = (f"sed -i 's/--l1-size-gb 60/--l1-size-gb {L1_GB} --no-l1-use-lazy/; /cuda_ops/d' "
              "/etc/systemd/system/lmcache.service")


def define_functions(*nodes: str) -> str:
    """Returns the definitions of the manual's shell functions, such as on_nodes, for the given GPU nodes."""
    return block("mp/operating.md", "Before you start").adapted({"mp-1 mp-2": " ".join(nodes)})


def _set_up_agent(machine: int) -> str:
    setup = block("mp/install.md", "3. Connect the GPU nodes", "setup agent")
    return setup.adapted({"10.0.0.5": f"10.0.0.{machine}"})


def _start_server(machine: int) -> str:
    start = block("mp/servers.md", "Starting the MP server", "systemctl")
    address = {"10.0.0.5": f"10.0.0.{machine}"}
    enable_p2p = block("mp/servers.md", "P2P requirements", "P2P_FLAGS").adapted(address)
    return start.adapted(address | {"systemctl": f"{enable_p2p}{_EDIT_UNIT}\nsystemctl"})


def _drain_and_restart_servers() -> str:
    """Returns the function of the rolling restart, followed by the loop that drains each server first."""
    function, _, _ = block("mp/draining.md", "Rolling restart of MP servers").commands.rpartition("for mp in")
    # Comment out the handling of a failed drain.
    loop = block("mp/draining.md", "Keeping the memory cache").adapted({"--restart ||": "--restart; #"})
    return function + loop


def _hold_format_level() -> str:
    """Returns the commands that keep the cluster at the previous release's format level."""
    hold = block("upgrades.md", "Rollback", "format-level=")
    return re.sub(r"(?<=format-level=)\d+", previous_release().format_level, hold.commands)


# Installation
INSTALL_CLI = block("mp/install.md", "1. Create the cluster's files", "apt-get install")
INIT = block("mp/install.md", "1. Create the cluster's files", "kvctrld init").adapted({"gpu-1=10.0.0.5": _FIRST_AGENTS})
SET_UP_REPLICAS = block("mp/install.md", "2. Start three replicas", "setup n1")
CHECK_REPLICAS = block("mp/install.md", "2. Start three replicas", "kvctrld status")
SET_UP_AGENT = {name: _set_up_agent(machine) for name, machine in NODES.items()}
START_SERVER = {name: _start_server(machine) for name, machine in NODES.items()}
# Only the variables are needed, because a script stands in for vLLM.
ENGINE_SETTINGS = block("mp/servers.md", "Starting the engines").adapted({"vllm serve": "true"})

# Routine operations
REPLACE_REPLICA = block("mp/tutorial.md", "4. Replace a replica", "kvctrld leave").commands
LIMIT_STORAGE = block("mp/tutorial.md", "2. Limit the storage", "--set").adapted({"5GiB": f"{LIMIT_MIB}MiB"})
RESTART_SERVERS = block("mp/draining.md", "Rolling restart of MP servers").commands
DRAIN_AND_RESTART_SERVERS = _drain_and_restart_servers()
REMOVE_SERVER = block("mp/draining.md", "Removing a server").adapted({"drain mp-3 &&": "drain mp-4 &&", "mp-3": "mp-4"})
_PURGE_BLOCK = block("mp/storage.md", "Purging a tenant or a model")
PURGE = _PURGE_BLOCK.commands
FORCED_PURGE = _PURGE_BLOCK.adapted({"--tenant tenant-a": "--tenant tenant-a --force"})
BACK_UP = block("backup.md", "Taking a backup").commands
RENEW_CERTIFICATES = define_functions("mp-1", "mp-2", "mp-3") + block("security.md", "Renewing certificates").commands

# The remaining commands are for recovery.py, whose fleet has only mp-1 and mp-2.
SET_SMALL_LIMIT = block("mp/tutorial.md", "2. Limit the storage", "--set").adapted(_SMALL_LIMIT)
RESTART_TWO_SERVERS = block("mp/draining.md", "Rolling restart of MP servers").adapted({" mp-3": ""})

# Upgrade and rollback
UPGRADE_FUNCTIONS = define_functions("mp-1", "mp-2") + block("upgrades.md", "Before you start").commands
HOLD_FORMAT_LEVEL = _hold_format_level()
UPGRADE_FILES = block("upgrades.md", "Rolling upgrade", "kvctrld backup").commands
CHECK_SETTINGS = block("upgrades.md", "Rolling upgrade", "check-config").commands
UPGRADE_PACKAGES = block("upgrades.md", "Rolling upgrade", "kvctrld transfer").commands
UPGRADE_AGENTS = block("mp/operating.md", "Upgrading the agents", "copy_files").commands
UPDATE_SERVER_UNIT = (
    f"cp /usr/share/kvctrld/deploy/lmcache.service /etc/systemd/system; {_EDIT_UNIT}; systemctl daemon-reload")
ROLL_BACK_AGENTS = block("mp/operating.md", "Upgrading the agents", "--allow-downgrades").commands
ROLL_BACK = block("upgrades.md", "Rollback", "on_replicas").commands

# Key rotation
ROTATION_FUNCTIONS = define_functions("mp-1", "mp-2")
ADD_API_KEY = block("mp/operating.md", "Rotating the API key", "openssl").commands
REMOVE_API_KEY = block("mp/operating.md", "Rotating the API key", "rm -f").commands
ROTATE_ENGINE_KEY = block("mp/operating.md", "Rotating the engine key").commands

# Recovery from losses
RECREATE_INIT_DIRECTORY = block("mp/operating.md", "Recreating the init directory").adapted(_SMALL_LIMIT)
RECOVER_QUORUM = block("troubleshooting.md", "Recovering from quorum loss").commands
UPDATE_AGENTS_AFTER_RECOVERY = block("mp/operating.md", "After quorum loss").commands
RESTORE = block("backup.md", "Restoring into a new cluster", "setup").commands
UPDATE_AGENTS_AFTER_RESTORE = block("mp/operating.md", "After a restore").commands
REPLACE_STATE = block("backup.md", "Restoring into a running cluster").adapted(
    {"CLUSTER-ID": "$(kvctrld status --json | jq -r .cluster_id)"})
