"""The parts of run_vllm.py. To add one, add its record to PARTS."""

import json
import os
import subprocess
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

import release
from engine import INSIDE
from real_vllm import (
    gpu,
    hashing,
    install,
    kernels,
    model,
    mp_chats,
    mp_connections,
    mp_keys,
    peers,
    peers_example,
    restarts,
    restarts_times,
    routing,
    served,
    sharing,
    trials,
)
from real_vllm.apis import APIsTest
from real_vllm.busy import BusyTest
from real_vllm.copies import CopiesTest
from real_vllm.deployment import DeploymentTest
from real_vllm.disks import DisksTest
from real_vllm.fences import FenceTest
from real_vllm.in_process import InProcessTest
from real_vllm.in_process_fixture import InProcessFixture
from real_vllm.install import Installation
from real_vllm.launcher import Launcher
from real_vllm.manual import ROOT
from real_vllm.models import ModelsTest
from real_vllm.mp import MPTest
from real_vllm.mp_fixture import MPFixture
from real_vllm.mp_nodes import MPNodesTest
from real_vllm.mp_restarts import MPRestartsTest
from real_vllm.mp_sharing import MPSharingTest
from real_vllm.mp_variants import MPVariantsTest
from real_vllm.nodes import NodesTest
from real_vllm.outputs import CheckFailed
from real_vllm.round_robin import RoundRobinTest
from real_vllm.setups import SetupsTest
from real_vllm.starts import StartsTest
from real_vllm.tenants import TenantsTest
from real_vllm.verify import VerifyTest

Check = Callable[[Installation], str | None]  # It returns what is in a part's way, if anything.


@dataclass(frozen=True)
class Job:
    """What a part gets."""

    launcher: Launcher
    seed: int
    steps: Sequence[str]
    output: str | None
    router: install.Router | None

    @property
    def model(self) -> model.Model:
        return model.Model(self.launcher.installation.truncated_model)

    def required_router(self) -> install.Router:
        assert self.router is not None
        return self.router


def on_cpu(installation: Installation) -> str | None:
    return "it needs the test plugins for CPUs" if installation.gpu else None


def official_wheels(installation: Installation) -> str | None:
    return "it needs the official wheels on a CPU" if installation.user_supplied else None


def in_process_mode(installation: Installation) -> str | None:
    is_separate = release.numbers(installation.versions["lmcache"]) >= (0, 5, 8)
    return "this LMCache needs lmcache_inprocess" if is_separate and "lmcache_inprocess" not in installation.versions else None


def mp_mode(installation: Installation) -> str | None:
    return "this vLLM is not supported with MP servers" if release.numbers(installation.versions["vllm"]) >= (0, 34) else None


def unmodified_engines(installation: Installation) -> str | None:
    works = installation.gpu or release.numbers(installation.versions["vllm"]) < (0, 34)  # On a GPU, every part has the plugin.
    return None if works else "this vLLM needs the engine plugin"


def production_stack(_: Installation) -> str | None:
    return None if os.environ.get("PRODUCTION_STACK") else "set PRODUCTION_STACK to a checkout of production-stack"


def debian_machines(_: Installation) -> str | None:
    return "Debian machines cannot be started" if subprocess.run([os.path.join(ROOT, "scripts", "need-machines.sh")]).returncode else None


@dataclass(frozen=True)
class Part:
    name: str
    summary: str
    run: Callable[[Job], object]
    applies_with: Sequence[Check] = (in_process_mode, on_cpu)  # Other installations leave it out.
    prerequisites: Sequence[Check] = ()  # of this machine. With REQUIRE_TOOLS=1, a missing one is a failure.
    prepare: Callable[[Installation], None] | None = None  # It runs while the network is still reachable.
    steps: Sequence[str] = ()  # for --steps
    step_obstacle: Callable[[Installation, str], str | None] = lambda _installation, _step: None
    for_all_pairs: bool = True  # Otherwise, it runs with the recommended one, unless both --only and --pair are given.
    on_request: bool = False  # It runs only if --only names it.
    with_plugin: bool = True
    with_router: bool = False  # from PRODUCTION_STACK, if that is set
    in_namespace: bool = True

    def uses_plugin(self, installation: Installation) -> bool:
        """Only on a CPU can the test plugins repair the copies of an unmodified engine."""
        return self.with_plugin or installation.gpu


def run_upstream(job: Job) -> None:
    (packages,) = Path(job.launcher.installation.bin_dir).parent.glob("lib/python*/site-packages")
    env = os.environ | {"SITE_PACKAGES": str(packages), "LONG_TESTS": "1"}
    if subprocess.run([os.path.join(ROOT, "scripts", "test-engine-plugin.sh"), "test_upstream"], env=env).returncode:
        raise CheckFailed("the plugin does not match the source of this pair")


def run_kernels(job: Job) -> None:
    launcher = job.launcher
    install.check_import_of_kernels(launcher.installation)
    modules = ["test_checksum", "test_copies", "test_streams", "test_eviction"]
    modules += [] if mp_mode(launcher.installation) else ["test_mp_context", "test_mp_copies"]
    command = [os.path.join(launcher.installation.bin_dir, "python3"), "-m", "unittest", *modules]
    python_path = INSIDE + os.pathsep + launcher.env["PYTHONPATH"]
    env = launcher.env | {"SEED": str(job.seed), "LMCACHE_LOG_LEVEL": "ERROR", "PYTHONPATH": python_path}
    if subprocess.run(command, env=env, cwd=launcher.run_dir).returncode:
        raise CheckFailed("LMCache's connector or kernels copy wrongly, the checksum misses a change, or pins slow a store")


def run_plugin(job: Job) -> None:
    fixture = InProcessFixture(job.launcher, job.model)
    BusyTest(fixture, job.seed).run_with_plugin()
    FenceTest(job.launcher, fixture, job.model, job.seed + 1).run()


def run_ranks(job: Job) -> None:
    two_ranks = model.Model(job.launcher.installation.two_rank_model, ranks=2)
    BusyTest(InProcessFixture(job.launcher, two_ranks, recompute=True), job.seed).run_with_two_ranks()


def prepare_peers(installation: Installation) -> None:
    install.unpack_previous_plugin(installation)
    kernels.download(os.path.join(installation.bin_dir, "python3"), installation.versions["lmcache"], peers_example.DIRECTORY)


def run_routing(job: Job) -> None:
    installation = job.launcher.installation
    full = model.Model(installation.full_model, model.LAYERS, "bfloat16")
    results, failures = routing.run(MPFixture(job.launcher, full if job.output else job.model), job.seed)
    if job.output:
        versions = ", ".join(f"{package} {version}" for package, version in installation.versions.items())
        with open(job.output, "w") as file:
            json.dump({"model": model.NAME, "versions": versions, **results}, file, indent=1)
    if failures:
        raise CheckFailed("\n".join(failures))


PARTS = (
    Part("upstream", "the functions that the plugin patches, and the attributes that it uses, in the pair's source",
         run_upstream, applies_with=(official_wheels,), with_plugin=False, in_namespace=False),
    Part("kernels", "the repair of the copies, both modes' copy kernels in every layout, and the checksum of the weights, without an engine",
         run_kernels, applies_with=(official_wheels, in_process_mode)),
    Part("copies", "that repair and the plugin's self-test in real engines",
         lambda job: CopiesTest(job.launcher, job.seed).run(), applies_with=(official_wheels, in_process_mode)),
    Part("in-process", "docs/in-process.md: the model's outputs across the five operations",
         lambda job: InProcessTest(InProcessFixture(job.launcher, job.model), job.seed).run(),
         applies_with=(in_process_mode, unmodified_engines), with_plugin=False),
    Part("busy", "the same page: commands on unmodified engines that are serving requests, with unsafe-commands",
         lambda job: BusyTest(InProcessFixture(job.launcher, job.model, settings=["unsafe-commands=true"]), job.seed).run_unmodified(),
         applies_with=(in_process_mode, unmodified_engines, on_cpu), with_plugin=False),
    Part("plugin", "the same with kvctrl-lmcache, and failed loads, aborts, preemptions, full syncs, pins that end and stray commands",
         run_plugin),
    Part("ranks", "the plugin on engines with two ranks",
         run_ranks),
    Part("sharing", "the plugin with adapters, tenants, embeddings, images, new weights and unlike engines: what may hit, and what must not",
         lambda job: sharing.SharingTest(job.launcher, job.seed).run(job.steps), steps=sharing.STEPS),
    Part("setups", "the plugin with other models, data-parallel ranks and odd request fields",
         lambda job: SetupsTest(job.launcher, job.seed).run()),
    Part("starts", "the plugin after mistakes in lmcache.yaml, and while kvctrl or a remote store is down",
         lambda job: StartsTest(job.launcher, job.seed).run()),
    Part("peers", "reads from peers: LMCache's own example, firewalls, failures, unlike engines and several ranks",
         lambda job: peers.PeersTest(job.launcher, job.seed).run(job.steps), prepare=prepare_peers, steps=peers.STEPS),
    Part("nodes", "the plugin on an engine that spans two machines",
         lambda job: NodesTest(job.launcher, job.seed).run()),
    Part("disks", "the plugin on engines that share a disk, and its clear of the files of earlier runs",
         lambda job: DisksTest(job.launcher, job.seed).run()),
    Part("restarts", "a disk after each kind of restart: what comes back, and what must not. With PRODUCTION_STACK, a rollout behind the router",
         lambda job: restarts.RestartsTest(job.launcher, job.router, job.seed).run(job.steps), prepare=install.unpack_previous_plugin,
         steps=restarts.STEPS, with_router=True),
    Part("mp-restarts", "the plugin while MP servers restart, or drop an idle engine",
         lambda job: MPRestartsTest(job.launcher, job.seed).run(), applies_with=(mp_mode, on_cpu)),
    Part("mp-breaks", "the plugin while its MP server is frozen, killed, stopped or replaced, behind a Service or a proxy",
         lambda job: mp_connections.MPConnectionsTest(job.launcher, job.model, job.seed).run(job.steps), applies_with=(mp_mode, on_cpu),
         steps=mp_connections.STEPS, step_obstacle=mp_connections.missing_transport),
    Part("mp-keys", "an engine's keys after an upgrade of the plugin, another plugin's weights, an edited config.json and a pruned Hub cache",
         lambda job: mp_keys.MPKeysTest(job.launcher, job.seed).run(job.steps), applies_with=(mp_mode, on_cpu),
         prepare=install.unpack_previous_plugin, steps=mp_keys.STEPS),
    Part("mp-nodes", "an engine on two MP servers: a shared disk, swapped nodes, and commands by the served name",
         lambda job: MPNodesTest(job.launcher, job.seed).run(), applies_with=(mp_mode, on_cpu)),
    Part("mp-sharing", "the plugin with MP servers: adapters, new weights, restarts, a window, a slow store, split blocks and odd request fields",
         lambda job: MPSharingTest(job.launcher, job.seed).run(), applies_with=(mp_mode, on_cpu)),
    Part("mp-hybrid", "a hybrid model, on MP servers with and without --separate-object-groups",
         lambda job: ModelsTest(job.launcher, job.seed).run_hybrid(), applies_with=(mp_mode, on_cpu)),
    Part("mp-variants", "lookups, pins, deletes, prefetches and a purge by the served name, after an engine's settings have changed",
         lambda job: MPVariantsTest(job.launcher, job.model, job.seed).run(), applies_with=(mp_mode,)),
    Part("models", "the table of supported models: an engine of each family, with the table's settings",
         lambda job: ModelsTest(job.launcher, job.seed).run(), for_all_pairs=False),
    Part("verify", "kvctrld verify on healthy and damaged engines in both modes, and after the mistakes that users make",
         lambda job: VerifyTest(job.launcher, job.seed).run(), for_all_pairs=False),
    Part("round-robin", "the hit rate and the time to first token behind round robin, with and without reads from peers",
         lambda job: RoundRobinTest(job.launcher, job.seed).run(), for_all_pairs=False),
    Part("served", "the served hit rate against vLLM's cached_tokens, and the reason for its drop. With PRODUCTION_STACK, behind the router",
         lambda job: served.ServedTest(job.launcher, job.router, job.seed).run(job.steps), steps=served.STEPS, with_router=True),
    Part("trial", "the README's trial with one engine, as printed",
         lambda job: trials.run_trial(job.launcher, job.model), for_all_pairs=False),
    Part("mp-guide", "docs/mp/servers.md with TLS, API keys and an agent, up to its kvctrld verify",
         lambda job: trials.run_mp_guide(job.launcher, job.model), applies_with=(mp_mode, on_cpu), for_all_pairs=False),
    Part("deployment", "the page's own commands on clean Debian machines, which needs root. Its last step needs PRODUCTION_STACK",
         lambda job: DeploymentTest(job.launcher.installation, job.router, job.launcher.run_dir, job.seed).run(),
         prerequisites=(debian_machines,), for_all_pairs=False, with_router=True, in_namespace=False),
    Part("apis", "the router with completions, chats, responses and messages",
         lambda job: APIsTest(job.launcher, job.model, job.required_router(), job.seed).run(),
         applies_with=(in_process_mode, unmodified_engines, on_cpu), prerequisites=(production_stack,),
         for_all_pairs=False, with_plugin=False, with_router=True),
    Part("tenants", "the router with adapters, tenants and two models",
         lambda job: TenantsTest(job.launcher, job.required_router(), job.seed).run(),
         prerequisites=(production_stack,), for_all_pairs=False, with_router=True),
    Part("mp", "docs/mp/vllm.md: the model's outputs across evictions, P2P reads, moves, drains and aborts",
         lambda job: MPTest(MPFixture(job.launcher, job.model), job.seed).run(), applies_with=(), for_all_pairs=False),
    Part("mp-chats", "the same page: chats through vllm-router hit, and get the right answer",
         lambda job: mp_chats.run(MPFixture(job.launcher, job.model), job.seed), applies_with=(mp_mode,), for_all_pairs=False),
    Part("routing", "the same page: the predictions of POST /query, and the time to first token through vllm-router",
         run_routing, applies_with=(), for_all_pairs=False),
    Part("gpu", "real streams and graphs, FP8, sleep and CUDA IPC, and the times beside the alternatives. On a CPU, it only tries its code",
         lambda job: gpu.GPUTest(job.launcher, job.seed).run(job.steps), applies_with=(in_process_mode, mp_mode), steps=gpu.STEPS,
         for_all_pairs=False),
    Part("restart-times", "what an adoption takes and adds to the gaps between tokens, and the speed of stores. It needs an idle machine",
         lambda job: restarts_times.RestartTimesTest(job.launcher, job.seed).run(job.steps), prepare=install.unpack_previous_plugin,
         steps=restarts_times.STEPS, for_all_pairs=False, on_request=True),
    Part("hashing", "what 10 GB of files add to a start. It needs an idle machine",
         lambda job: hashing.run(job.launcher, job.steps), steps=hashing.STEPS, for_all_pairs=False, on_request=True),
)
