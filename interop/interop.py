#!/usr/bin/env python3
"""Runs real LMCache engines with kvctrld and with LMCache's own controller, and compares the answers. Then it runs them
with an engine that is gone, and with a link that loses messages; MP servers with three coordinators of which some are
killed, and with LMCache's own; MP servers that share storages; moves, drains and warm-ups; event gaps; the hit rate; and engines with three
replicas of kvctrld behind HAProxy of which some are killed, and again with all replicas running and the engines busy.
"""

import argparse
import os
import shutil
import signal
import sys
import tempfile
import time
import traceback

import front
import programs
import release
import report
from cluster import Cluster
from controllers import Endpoint, Kvctrld, LMCacheController
from differences import REASONS
from in_process import (
    fixture_networks,
    steps,
    steps_cluster,
    steps_gone,
    steps_networks,
    steps_plugin,
    steps_repair,
    steps_scaling,
    steps_soak,
    steps_starts,
    steps_transfers,
)
from in_process.fixture_plugin import PLUGIN_RELEASES, PluginFixture
from in_process.fixture_scaling import ScalingFixture
from in_process.fixture_starts import StartsFixture
from in_process.stand import Stand
from in_process.stand_cluster import ClusterStand
from in_process.stand_repair import RepairStand
from in_process.stand_soak import SoakStand
from mp_servers import (
    bucket,
    minio,
    pools,
    steps_adapters,
    steps_backlog,
    steps_coordinator,
    steps_drains,
    steps_gaps,
    steps_hitrate,
    steps_jobs,
    steps_minio,
    steps_purges,
    steps_restarts,
    steps_storage,
    steps_valkey,
    steps_zones,
)
from mp_servers.fixture_adapters import QUICK, AdaptersFixture
from mp_servers.fixture_backlog import BacklogFixture
from mp_servers.fixture_coordinator import Coordinator, CoordinatorFixture, Coordinators, LMCacheCoordinator
from mp_servers.fixture_drains import DrainsFixture
from mp_servers.fixture_gaps import GapsFixture
from mp_servers.fixture_hitrate import HitRateFixture
from mp_servers.fixture_jobs import JobsFixture
from mp_servers.fixture_minio import FLAGS as MINIO_FLAGS
from mp_servers.fixture_minio import MinIOFixture
from mp_servers.fixture_purges import PurgesFixture
from mp_servers.fixture_restarts import RestartsFixture
from mp_servers.fixture_storage import Disk, StorageFixture
from mp_servers.fixture_zones import FLAGS as ZONES_FLAGS
from mp_servers.fixture_zones import ZonesFixture
from processes import CannotHave, GaveUp, Ports, Process, end_all

ROOT = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))
NOT_REACHED = "not reached"
STORES = ["storage-fs", "storage-fs_native", "storage-s3", "storage-valkey"]
ZONES = list(steps_zones.SCRIPTS)
RESTARTS = ["restarts-zmq", "restarts-grpc"]
ON_REQUEST = ["backlog", "drains", "minio", "purges", *RESTARTS, *STORES, *ZONES[1:]]  # these run only with --only
STEPS = {"kvctrld": steps.STEPS, "lmcache": steps.STEPS, "gone": steps_gone.STEPS, "repair": steps_repair.STEPS, "transfers": steps_transfers.STEPS,
         "plugin": steps_plugin.STEPS, "scaling": steps_scaling.STEPS, "networks": steps_networks.STEPS, "starts": steps_starts.STEPS,
         "coordinator": steps_coordinator.STEPS, "lmcache-coordinator": steps_coordinator.STEPS,
         "adapters": steps_adapters.STEPS, "jobs": steps_jobs.STEPS, "gaps": steps_gaps.STEPS,
         "hitrate": steps_hitrate.STEPS, "backlog": steps_backlog.STEPS, **dict.fromkeys(STORES, steps_storage.STEPS),
         "storage-valkey": steps_valkey.STEPS, "minio": steps_minio.STEPS,
         **steps_zones.SCRIPTS, **dict.fromkeys(RESTARTS, steps_restarts.STEPS),
         "drains": steps_drains.STEPS, "purges": steps_purges.STEPS, "cluster": steps_cluster.STEPS, "soak": steps_soak.STEPS}
LMCACHES = {"lmcache", "lmcache-coordinator"}  # LMCache's own controllers are recorded, not judged
# Shown side by side:
TABLES = [("kvctrld", "lmcache"), ("gone",), ("repair",), ("transfers",), ("plugin",), ("scaling",), ("networks",), ("starts",),
          ("coordinator", "lmcache-coordinator"), ("adapters",), ("jobs",), ("gaps",),
          ("hitrate",), ("backlog",), ("drains",), ("purges",), ("minio",),
          *((name,) for name in STORES + ZONES + RESTARTS), ("cluster",), ("soak",)]
MP_SERVERS = {"coordinator", "lmcache-coordinator", "adapters", "jobs", "gaps", "hitrate", "backlog", "drains", *STORES, *ZONES,
              "purges", "minio", *RESTARTS}
NEED_THE_PLUGIN = {"plugin", "scaling", "networks", "starts"}
WITH_TRAFFIC = {"repair", "soak"}  # These clear and move on unmodified engines that keep storing.
BEHIND_THE_FRONT = {"cluster": ClusterStand, "soak": SoakStand, "starts": StartsFixture}
# CI runs these parts for every change. The soak test and the side-by-side runs with LMCache's own controllers run nightly.
PLANES = {"controller": [name for name in STEPS if name not in {*MP_SERVERS, *LMCACHES, "soak"}],
          "coordinator": [name for name in STEPS if name in MP_SERVERS - {*LMCACHES, *ON_REQUEST}]}


def main():
    args = arguments()
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda number, _: sys.exit(128 + number))
    names = [args.only] if args.only else PLANES[args.plane] if args.plane else [name for name in STEPS if name not in ON_REQUEST]
    if args.comparisons:
        names = [name for table in TABLES if not LMCACHES.isdisjoint(table) for name in table]
    binary = os.path.abspath(os.environ.get("KVCTRLD") or os.path.join(ROOT, "bin", "kvctrld"))
    if not LMCACHES.issuperset(names) and not os.access(binary, os.X_OK):
        sys.exit(f"interop: no kvctrld at {binary}: build it first, or name it in KVCTRLD")
    version = os.environ.get("LMCACHE") or release.BASE
    venv = os.path.abspath(os.environ.get("KVCTRL_INTEROP_VENV") or os.path.join(ROOT, ".interop", "venv"))
    optional = os.environ.get("INTEROP_OPTIONAL") == "1"
    haproxy = rclone = valkey = None
    missing = []

    def skip(what, why):
        missing.append(f"NOT TESTED, {what}: {why}")
        print(missing[-1], flush=True)

    try:
        package = release.prepare(version, venv)
        if set(names) - MP_SERVERS:  # in-process engines
            package.add_p2p()
    except CannotHave as why:
        print(f"interop: {why}")
        sys.exit(0 if optional else 3)
    if "transfers" in names and release.numbers(version) < (0, 4, 7):
        print("not tested: transfers of compressed chunks, because this release compresses only on a GPU")
        steps_transfers.STEPS[:] = [step for step in steps_transfers.STEPS if not step.id.startswith("compressed")]
    if NEED_THE_PLUGIN & set(names) and version not in PLUGIN_RELEASES:
        print("not tested: the parts that need the engine plugin, because it does not support this release")
        names = [name for name in names if name not in NEED_THE_PLUGIN]
        if not names:
            sys.exit(0 if optional else 3)
    if "networks" in names:
        try:
            fixture_networks.prepare()
        except CannotHave as why:
            skip("ENGINES ON SEPARATE NETWORKS", why)
            names.remove("networks")
    if MP_SERVERS & set(names) and release.numbers(version) < (0, 5, 7):
        print("not tested: the MP coordinator, because engines of this release do not ask it for their chunk size")
        names = [name for name in names if name not in MP_SERVERS]
        if not names:
            sys.exit(0 if optional else 3)
    elif MP_SERVERS & set(names):
        try:
            if {"coordinator", "lmcache-coordinator", "adapters", "storage-s3", "zones-s3"} & set(names):
                rclone = bucket.prepare(os.path.dirname(venv))
        except CannotHave as why:
            skip("MP SERVERS WITH A BUCKET", why)
        try:
            package.add_p2p()
        except CannotHave as why:
            skip("P2P BETWEEN MP SERVERS, JOBS AND THE HIT RATE", why)
            steps_coordinator.STEPS[:] = [step for step in steps_coordinator.STEPS if not step.id.startswith("p2p")]
            names = [name for name in names if name not in ("jobs", "hitrate", "backlog", "drains", "purges", *RESTARTS)]
    if {"adapters", "storage-valkey"} & set(names):
        try:
            valkey = programs.install(os.path.join(os.path.dirname(venv), "valkey"), "valkey-server", "valkey-server")
            package.add_valkey()
        except CannotHave as why:
            skip("MP SERVERS WITH VALKEY", why)
    if (args.only in ("storage-s3", "zones-s3") and not rclone) or (args.only, valkey) == ("storage-valkey", None):
        sys.exit(0 if optional else 3)
    if "minio" in names:
        try:
            minio_server = minio.prepare(os.path.dirname(venv))
        except CannotHave as why:
            skip("MP SERVERS WITH MINIO", why)
            sys.exit(0 if optional else 3)
    if BEHIND_THE_FRONT.keys() & names:
        try:
            haproxy = front.prepare()
        except CannotHave as why:
            skip("THREE REPLICAS BEHIND THE FRONT", why)
            names = [name for name in names if name not in BEHIND_THE_FRONT]

    def stand(name, home):
        profile = package.hash_profile()
        if name in BEHIND_THE_FRONT:
            settings = ["--set", "unsafe-commands=true"] if name in WITH_TRAFFIC else []
            return BEHIND_THE_FRONT[name](Cluster(binary, haproxy, profile, ports, home, init_flags=settings), package, ports)
        if name == "coordinator":
            return CoordinatorFixture(Coordinators(binary, ports, home), package, ports, rclone)
        if name == "lmcache-coordinator":
            return CoordinatorFixture(LMCacheCoordinator(package, Endpoint.take(ports), home), package, ports, rclone)
        if name == "adapters":
            shared = [pools.Directory(os.path.join(home, "shared"))]
            shared += [bucket.Bucket(rclone, ports, home)] if rclone else []
            shared += [pools.Valkey(valkey, ports, home)] if valkey else []
            replica = Coordinator(binary, None, Endpoint.take(ports), home, more=QUICK)
            return AdaptersFixture(replica, package, ports, shared)
        if name in STORES:
            adapter = name.removeprefix("storage-")
            pool = (bucket.Bucket(rclone, ports, home) if adapter == "s3" else
                    pools.Valkey(valkey, ports, home, steps_valkey.settings()) if adapter == "valkey" else
                    Disk(adapter, os.path.join(home, "disk")))
            return StorageFixture(binary, package, ports, home, pool)
        if name in ZONES:
            replica = Coordinator(binary, None, Endpoint.take(ports), home, more=ZONES_FLAGS)
            return ZonesFixture(binary, replica, package, ports, name, rclone)
        if name == "minio":
            replica = Coordinator(binary, None, Endpoint.take(ports), home, more=MINIO_FLAGS)
            return MinIOFixture(binary, replica, package, ports, minio.MinIO(minio_server, ports, home))
        if name == "jobs":
            return JobsFixture(Coordinator(binary, None, Endpoint.take(ports), home), package, ports)
        if name in RESTARTS:
            return RestartsFixture(Coordinators(binary, ports, home, flags=[]), package, ports, name.removeprefix("restarts-"))
        if name == "backlog":
            return BacklogFixture(binary, package, ports, home)
        if name == "purges":
            return PurgesFixture(binary, package, ports, home)
        if name == "drains":
            return DrainsFixture(binary, package, ports, home)
        if name == "hitrate":
            return HitRateFixture(Coordinators(binary, ports, home, flags=[]), package, ports)
        if name == "gaps":
            return GapsFixture(Coordinators(binary, ports, home, flags=[]), package, ports, kills=10 if args.only else 3)
        if name == "lmcache":
            return Stand(LMCacheController(package, Endpoint.take(ports), home), package, ports)
        if name == "networks":
            return fixture_networks.NetworksFixture(binary, package, ports, home)
        if name == "scaling":
            return ScalingFixture(binary, package, ports, home)
        if name == "plugin":
            return PluginFixture(Kvctrld(binary, profile, Endpoint.take(ports), home), package, ports)
        kind = RepairStand if name == "repair" else Stand
        flags = ["--unsafe-commands"] if name in WITH_TRAFFIC else []
        return kind(Kvctrld(binary, profile, Endpoint.take(ports), home, more=flags), package, ports, 3 if name == "gone" else 2)

    run_dir = tempfile.mkdtemp(prefix="kvctrl-interop-")
    ports, answers, faults = Ports(), {}, []
    for name in names:
        for attempt in (1, 2):
            home = os.path.join(run_dir, f"{name}-{attempt}")
            os.mkdir(home)
            answers[name], fault, cause = run(name, stand(name, home))
            # An engine sometimes misses a controller's answer: it has received it, but only notices it when it is
            # stopped. The controller cannot change that, so the script starts again once. Errors of kvctrld itself are
            # never retried.
            if not fault or attempt == 2 or (name not in LMCACHES and not isinstance(cause, TimeoutError)):
                break
            print(f"once more with fresh engines: {fault}", flush=True)
        if fault and name not in LMCACHES:
            faults.append(fault)
        elif fault and not answers[name]:
            skip("THE COMPARISON WITH LMCACHE", fault)
        elif fault:
            print(f"not judged, as it is LMCache's own controller: {fault}")
    for together in TABLES:
        table = {name: answers[name] for name in together if name in answers}
        if table:
            faults += compare(table, f"engines: lmcache {version}")
    for fault in faults:
        print(f"FAILED {fault}")
    if not faults and answers:
        print("done" if LMCACHES.issuperset(answers) else "every answer as expected" if LMCACHES.isdisjoint(answers)
              else "every answer as expected, every difference explained")
    if faults or args.keep:
        print(f"logs are in {run_dir}")
    else:
        shutil.rmtree(run_dir)
    for line in missing:
        print(line)
    sys.exit(1 if faults else 3 if missing and not optional else 0)


def arguments():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", choices=list(STEPS), help="run one of the parts: one replica, LMCache's controller, one "
                        "replica and an engine that is gone, one replica with losses, transfers from disk and of compressed chunks, "
                        "the engine plugin, autoscaling, engines on separate networks, engines that start before the replicas, "
                        "MP servers with three coordinators, the same with LMCache's, "
                        "MP servers that share storages, moves and drains and warm-ups, event gaps (with ten replica kills), "
                        "the hit rate, relays with a backlog, a storage limit on one of four stores, two zones with a store each, "
                        "models with paths on MinIO, "
                        "thirty drains, purges under traffic and after an overflow, restarts of P2P servers over one of two transports, "
                        "three replicas behind the front, or those with busy engines")
    parser.add_argument("--plane", choices=list(PLANES), help="run the parts that CI runs for this plane")
    parser.add_argument("--comparisons", action="store_true", help="run only the comparisons with LMCache's own controller and coordinator")
    parser.add_argument("--keep", action="store_true", help="keep the logs of a run without faults too")
    return parser.parse_args()


def run(name, stand):
    """Returns the answers by step and, if the script could not finish, the reason as text and the exception."""
    answers, begun = {}, time.monotonic()
    try:
        for step in STEPS[name]:
            stand.remarks = []
            try:
                answers[step.id] = step.answer(stand)
            except GaveUp as why:
                if name not in LMCACHES:
                    raise
                answers[step.id] = str(why)  # LMCache's controller is only recorded, not judged
            remarks = "".join(f" ({remark})" for remark in stand.remarks)
            print(f"{name} {time.monotonic() - begun:5.1f} s  {step.title}: {report.text(answers[step.id])}{remarks}",
                  flush=True)
    except Exception as why:
        fault = f"{name} at step {step.id}: {why}"
        print(fault)
        traceback.print_exc()
        for process in Process.started:
            print(f"--- end of {process.log_path}\n" + "\n".join(process.log().splitlines()[-15:]))
        return answers, fault, why
    finally:
        end_all()
        stand.close()
    return answers, None, None


def compare(answers, title):
    """Prints the table and returns what is wrong: answers of kvctrld, and differences without a reason."""
    faults = []
    print(f"\n{title}\n")
    report.row("step", *answers, *(["same, or why not"] if len(answers) == 2 else []))
    for step in STEPS[next(iter(answers))]:
        given = [by_step.get(step.id, NOT_REACHED) for by_step in answers.values()]
        cells = [report.text(answer) for answer in given]
        for name, by_step in answers.items():
            if name not in LMCACHES and step.id in by_step and not step.satisfied_by(by_step[step.id]):
                faults.append(f"{name} at step {step.id}: want {report.expected(step)}, got {cells[0]}")
        if len(given) == 2:
            if NOT_REACHED in given:
                cells.append("")
            elif given[0] == given[1]:
                cells.append("same")
            else:
                cells.append(REASONS.get(step.id, "UNEXPLAINED"))
                if step.id not in REASONS:
                    faults.append(f"unexplained difference at step {step.id}: {cells[0]} and {cells[1]}")
        report.row(step.title, *cells)
    return faults


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:
        sys.exit("interop: interrupted")
    finally:
        end_all()
