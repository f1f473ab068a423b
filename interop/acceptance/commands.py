"""The manual's commands for the week and the recovery procedures, and every way in which the test changes them.

Only sizes, names and addresses change, and what a machine without a GPU needs. Where the manual continues after a failed
drain, the test does not.
"""

from __future__ import annotations

import re

from acceptance.pages import block, previous_release

L1_GB = 0.0625
LIMIT_MIB = 96
NODES = {"mp-1": 5, "mp-2": 6, "mp-3": 7, "mp-4": 8}  # name -> machine; the last one is added and removed again

_FIRST_AGENTS = ",".join(f"{name}=10.0.0.{number}" for name, number in list(NODES.items())[:3])


def define_functions(*nodes: str) -> str:
    return block("mp/operating.md", "Before you start").adapted({"mp-1 mp-2": " ".join(nodes)})


INSTALL_CLI = block("mp/install.md", "1. Create the cluster's files", "apt-get install")
INIT = block("mp/install.md", "1. Create the cluster's files", "kvctrld init").adapted({"gpu-1=10.0.0.5": _FIRST_AGENTS})
SET_UP_REPLICAS = block("mp/install.md", "2. Start three replicas", "setup n1")
CHECK_REPLICAS = block("mp/install.md", "2. Start three replicas", "kvctrld status")
SET_UP_AGENT = {name: block("mp/install.md", "3. Connect the GPU nodes", "setup agent").adapted({"10.0.0.5": f"10.0.0.{number}"})
                for name, number in NODES.items()}
# Allocating L1 lazily needs CUDA. The CUDA kernels are not used, and need not match this environment's PyTorch.
_EDIT_UNIT = f"sed -i 's/--l1-size-gb 60/--l1-size-gb {L1_GB} --no-l1-use-lazy/; /cuda_ops/d' /etc/systemd/system/lmcache.service"
START_SERVER = {name: block("mp/servers.md", "Starting the MP server", "systemctl")
                .adapted({"10.0.0.5": f"10.0.0.{number}", "systemctl": f"{_EDIT_UNIT}\nsystemctl"}) for name, number in NODES.items()}
ENGINE_SETTINGS = block("mp/servers.md", "Starting the engines").adapted({"vllm serve": "true"})
REPLACE_REPLICA = block("mp/tutorial.md", "4. Replace a replica", "kvctrld leave").commands
LIMIT_STORAGE = block("mp/tutorial.md", "2. Limit the storage", "--set").adapted({"5GiB": f"{LIMIT_MIB}MiB"})
RESTART_SERVERS = block("mp/draining.md", "Rolling restart of MP servers").commands
_RESTART_FUNCTION = RESTART_SERVERS.rpartition("for mp in")[0]
DRAIN_AND_RESTART_SERVERS = _RESTART_FUNCTION + block("mp/draining.md", "Keeping the memory cache").adapted({"--restart ||": "--restart; #"})
REMOVE_SERVER = block("mp/draining.md", "Removing a server").adapted({"drain mp-3 &&": "drain mp-4 &&", "mp-3": "mp-4"})
PURGE = block("mp/storage.md", "Purging a tenant or a model").commands
FORCED_PURGE = block("mp/storage.md", "Purging a tenant or a model").adapted({"--require-verified": "--require-verified --force"})
BACK_UP = block("backup.md", "Taking a backup").commands
RENEW_CERTIFICATES = define_functions("mp-1", "mp-2", "mp-3") + block("security.md", "Renewing certificates").commands

# The recovery procedures run on two nodes, with a limit that light traffic reaches soon.
SMALL_LIMIT_MIB = 24
_SMALL_LIMIT = {"5GiB": f"{SMALL_LIMIT_MIB}MiB"}
SET_SMALL_LIMIT = block("mp/tutorial.md", "2. Limit the storage", "--set").adapted(_SMALL_LIMIT)
RESTART_TWO_SERVERS = block("mp/draining.md", "Rolling restart of MP servers").adapted({" mp-3": ""})
UPGRADE_FUNCTIONS = define_functions("mp-1", "mp-2") + block("upgrades.md", "Before you start").commands
HOLD_FORMAT_LEVEL = re.sub(r"(?<=format-level=)\d+", str(previous_release().format_level),
                           block("upgrades.md", "Rollback", "format-level=").commands)
UPGRADE_FILES = block("upgrades.md", "Rolling upgrade", "kvctrld backup").commands
UPGRADE_PACKAGES = block("upgrades.md", "Rolling upgrade", "on_replicas").commands
UPGRADE_AGENTS = block("mp/operating.md", "Upgrading the agents", "copy_files").commands
UPDATE_SERVER_UNIT = f"cp /usr/share/kvctrld/deploy/lmcache.service /etc/systemd/system; {_EDIT_UNIT}; systemctl daemon-reload"
ROLL_BACK_AGENTS = block("mp/operating.md", "Upgrading the agents", "--allow-downgrades").commands
ROLL_BACK = block("upgrades.md", "Rollback", "on_replicas").commands
ROTATION_FUNCTIONS = define_functions("mp-1", "mp-2")
ADD_API_KEY = block("mp/operating.md", "Rotating the API key", "openssl").commands
REMOVE_API_KEY = block("mp/operating.md", "Rotating the API key", "rm -f").commands
ROTATE_ENGINE_KEY = block("mp/operating.md", "Rotating the engine key").commands
RECREATE_INIT_DIRECTORY = block("mp/operating.md", "Recreating the init directory").adapted(_SMALL_LIMIT)
RECOVER_QUORUM = block("troubleshooting.md", "Recovering from quorum loss").commands
UPDATE_AGENTS_AFTER_RECOVERY = block("mp/operating.md", "After quorum loss").commands
RESTORE = block("backup.md", "Restoring into a new cluster", "setup").commands
UPDATE_AGENTS_AFTER_RESTORE = block("mp/operating.md", "After a restore").commands
REPLACE_STATE = block("backup.md", "Restoring into a running cluster").adapted({"CLUSTER-ID": "$(kvctrld status --json | jq -r .cluster_id)"})
