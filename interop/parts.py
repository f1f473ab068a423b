"""The parts of interop.py. To add one, add its record to PARTS."""

import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Literal

import front
import programs
import release
from cluster import Cluster
from controllers import Endpoint, Kvctrld, LMCacheController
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
from processes import Ports
from script import Step


class DoesNotApply(Exception):
    """The release of LMCache cannot run a part."""


@dataclass(frozen=True)
class Need:
    title: str  # what cannot be tested without it
    provide: Callable[[release.Release], Any]  # It raises CannotHave or DoesNotApply.


def _check_plugin(lmcache: release.Release) -> None:
    if lmcache.version not in PLUGIN_RELEASES:
        raise DoesNotApply("the plugin does not support this release")


def _check_version(oldest: tuple[int, ...], reason: str, lmcache: release.Release) -> None:
    if release.numbers(lmcache.version) < oldest:
        raise DoesNotApply(reason)


def _install_valkey(lmcache: release.Release) -> str:
    server = programs.install(os.path.join(lmcache.home, "valkey"), "valkey-server", "valkey-server")
    lmcache.add_valkey()
    return server


PLUGIN = Need("the parts that need the engine plugin", _check_plugin)
MP = Need("the MP coordinator", partial(_check_version, (0, 5, 7), "engines of this release do not ask it for their chunk size"))
SKIP_L1 = Need("the prefetch policy skip_l1", partial(_check_version, (0, 5, 8), "it is this release's default"))
COMPRESSION = Need("transfers of compressed chunks", partial(_check_version, (0, 4, 7), "this release compresses only on a GPU"))
P2P = Need("in-process engines, P2P between MP servers, jobs and the hit rate", release.Release.add_p2p)
NETWORKS = Need("engines on separate networks", lambda _: fixture_networks.prepare())
HAPROXY = Need("three replicas behind the front", lambda _: front.prepare())
RCLONE = Need("MP servers with a bucket", lambda lmcache: bucket.prepare(lmcache.home))
VALKEY = Need("MP servers with Valkey", _install_valkey)
MINIO = Need("MP servers with MinIO", lambda lmcache: minio.prepare(lmcache.home))


@dataclass(frozen=True)
class Setup:
    """What a fixture is made from."""

    binary: str
    lmcache: release.Release
    ports: Ports
    home: str
    provided: dict[Need, Any]
    is_alone: bool  # --only has named the part.

    def controller(self, *flags: str) -> Kvctrld:
        return Kvctrld(self.binary, self.lmcache.hash_profile(), Endpoint.take(self.ports), self.home, more=list(flags))

    def cluster(self, *init_flags: str) -> Cluster:
        return Cluster(self.binary, self.provided[HAPROXY], self.lmcache.hash_profile(), self.ports, self.home, init_flags=list(init_flags))

    def coordinator(self, flags: Sequence[str] = ()) -> Coordinator:
        return Coordinator(self.binary, None, Endpoint.take(self.ports), self.home, more=list(flags))

    def coordinators(self) -> Coordinators:
        return Coordinators(self.binary, self.ports, self.home, flags=[])

    def standalone[T](self, fixture: Callable[..., T], *more: object) -> T:
        """Makes a fixture that starts its own replicas."""
        return fixture(self.binary, self.lmcache, self.ports, self.home, *more)


@dataclass(frozen=True)
class Part:
    name: str
    summary: str
    steps: Sequence[Step]
    fixture: Callable[[Setup], Any]
    needs: Sequence[Need]
    wants: Sequence[Need] = ()  # It also runs without these.
    conditional_steps: tuple[str, Need] | None = None  # Those whose IDs begin like this need one of them.
    tier: Literal["gate", "nightly", "release"] = "nightly"  # The last is for parts that need an idle machine.
    reference_for: str | None = None  # It runs that part's steps with LMCache's own control plane, whose answers are recorded, not judged.


def _adapters(s: Setup) -> AdaptersFixture:
    shared: list[Any] = [pools.Directory(os.path.join(s.home, "shared"))]
    shared += [bucket.Bucket(s.provided[RCLONE], s.ports, s.home)] if RCLONE in s.provided else []
    shared += [pools.Valkey(s.provided[VALKEY], s.ports, s.home)] if VALKEY in s.provided else []
    return AdaptersFixture(s.coordinator(QUICK), s.lmcache, s.ports, shared)


def _storage_on_disk(adapter: str) -> Part:
    return Part(f"storage-{adapter}", f"a storage limit on {adapter}", steps_storage.STEPS,
                lambda s: s.standalone(StorageFixture, Disk(adapter, os.path.join(s.home, "disk"))), [MP], [P2P])


def _zones(name: str, summary: str, *needs: Need) -> Part:
    return Part(name, summary, steps_zones.SCRIPTS[name],
                lambda s: ZonesFixture(s.binary, s.coordinator(ZONES_FLAGS), s.lmcache, s.ports, name, s.provided.get(RCLONE)),
                [MP, *needs], [P2P])


def _restarts(transport: str) -> Part:
    return Part(f"restarts-{transport}", f"restarts of P2P servers over {transport}", steps_restarts.STEPS,
                lambda s: RestartsFixture(s.coordinators(), s.lmcache, s.ports, transport), [MP, P2P], tier="release")


PARTS = (
    Part("kvctrld", "in-process engines with one replica", steps.STEPS,
         lambda s: Stand(s.controller(), s.lmcache, s.ports), [P2P], tier="gate"),
    Part("lmcache", "the same with LMCache's controller", steps.STEPS,
         lambda s: Stand(LMCacheController(s.lmcache, Endpoint.take(s.ports), s.home), s.lmcache, s.ports), [P2P], reference_for="kvctrld"),
    Part("gone", "an engine that is gone", steps_gone.STEPS,
         lambda s: Stand(s.controller(), s.lmcache, s.ports, engines=3), [P2P]),
    Part("repair", "a link that loses messages", steps_repair.STEPS,  # It clears and moves on unmodified engines that keep storing.
         lambda s: RepairStand(s.controller("--unsafe-commands"), s.lmcache, s.ports, 2), [P2P]),
    Part("transfers", "transfers from disk and of compressed chunks", steps_transfers.STEPS,
         lambda s: Stand(s.controller(), s.lmcache, s.ports), [P2P], [COMPRESSION], ("compressed", COMPRESSION)),
    Part("plugin", "the engine plugin", steps_plugin.STEPS,
         lambda s: PluginFixture(s.controller(), s.lmcache, s.ports), [P2P, PLUGIN]),
    Part("scaling", "autoscaling", steps_scaling.STEPS,
         lambda s: s.standalone(ScalingFixture), [P2P, PLUGIN]),
    Part("networks", "engines on separate networks", steps_networks.STEPS,
         lambda s: s.standalone(fixture_networks.NetworksFixture), [P2P, PLUGIN, NETWORKS]),
    Part("starts", "engines that start before the replicas", steps_starts.STEPS,
         lambda s: StartsFixture(s.cluster(), s.lmcache, s.ports), [P2P, PLUGIN, HAPROXY]),
    Part("coordinator", "MP servers with three coordinators, of which some are killed", steps_coordinator.STEPS,
         lambda s: CoordinatorFixture(Coordinators(s.binary, s.ports, s.home), s.lmcache, s.ports, s.provided.get(RCLONE)),
         [MP], [RCLONE, P2P], ("p2p", P2P), tier="gate"),
    Part("lmcache-coordinator", "the same with LMCache's coordinator", steps_coordinator.STEPS,
         lambda s: CoordinatorFixture(LMCacheCoordinator(s.lmcache, Endpoint.take(s.ports), s.home), s.lmcache, s.ports, s.provided.get(RCLONE)),
         [MP], [RCLONE, P2P], ("p2p", P2P), reference_for="coordinator"),
    Part("adapters", "MP servers that share storages", steps_adapters.STEPS,
         _adapters, [MP], [RCLONE, P2P, VALKEY]),
    Part("jobs", "moves, drains and warm-ups", steps_jobs.STEPS,
         lambda s: JobsFixture(s.coordinator(), s.lmcache, s.ports), [MP, P2P]),
    Part("jobs-skip-l1", "the same with servers that do not keep what they read", steps_jobs.STEPS,
         lambda s: JobsFixture(s.coordinator(), s.lmcache, s.ports, skip_l1=True), [MP, P2P, SKIP_L1]),
    Part("gaps", "event gaps, with ten replica kills if it runs alone", steps_gaps.STEPS,
         lambda s: GapsFixture(s.coordinators(), s.lmcache, s.ports, kills=10 if s.is_alone else 3), [MP], [P2P]),
    Part("hitrate", "the hit rate", steps_hitrate.STEPS,
         lambda s: HitRateFixture(s.coordinators(), s.lmcache, s.ports), [MP, P2P]),
    Part("backlog", "relays with a backlog", steps_backlog.STEPS,
         lambda s: s.standalone(BacklogFixture), [MP, P2P]),
    _storage_on_disk("fs"),
    _storage_on_disk("fs_native"),
    Part("storage-s3", "a storage limit on S3", steps_storage.STEPS,
         lambda s: s.standalone(StorageFixture, bucket.Bucket(s.provided[RCLONE], s.ports, s.home)), [MP, RCLONE], [P2P]),
    Part("storage-valkey", "a storage limit on Valkey", steps_valkey.STEPS,
         lambda s: s.standalone(StorageFixture, pools.Valkey(s.provided[VALKEY], s.ports, s.home, steps_valkey.settings())),
         [MP, VALKEY], [P2P]),
    Part("minio", "models with paths on MinIO", steps_minio.STEPS,
         lambda s: MinIOFixture(s.binary, s.coordinator(MINIO_FLAGS), s.lmcache, s.ports, minio.MinIO(s.provided[MINIO], s.ports, s.home)),
         [MP, MINIO], [P2P]),
    _zones("zones-fs", "two zones with a directory each"),
    _zones("zones-s3", "two zones with a bucket each", RCLONE),
    _zones("zones-shared", "two zones with a shared directory"),
    _zones("zones-undeclared", "the same, if it is not declared as shared"),
    _restarts("zmq"),
    _restarts("grpc"),
    Part("drains", "thirty drains", steps_drains.STEPS,
         lambda s: s.standalone(DrainsFixture), [MP, P2P]),
    Part("purges", "purges under traffic and after an overflow", steps_purges.STEPS,
         lambda s: s.standalone(PurgesFixture), [MP, P2P]),
    Part("cluster", "in-process engines with three replicas behind HAProxy, of which some are killed", steps_cluster.STEPS,
         lambda s: ClusterStand(s.cluster(), s.lmcache, s.ports), [P2P, HAPROXY]),
    Part("soak", "the same with all replicas running, and busy engines", steps_soak.STEPS,
         lambda s: SoakStand(s.cluster("--set", "unsafe-commands=true"), s.lmcache, s.ports), [P2P, HAPROXY]),
)
