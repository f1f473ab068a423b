"""What the scheduler asks of each rank, when the engine starts and when its weights may have changed."""

from concurrent.futures import Future
from functools import partial
from weakref import WeakSet

from .._cache import _emptying
from .._lmcache import OWN_BACKENDS, Adapter, Connector, Engine, RankWorker
from .._mp import _names
from .._restarts import _keeper, _setting
from . import _checkpoint, _checksum, _keys, _labels, _origins, _settings, _weights

connectors: WeakSet[Connector] = WeakSet()  # the in-process ones of this process: the scheduler's, a rank's, or both


def switches(worker: RankWorker) -> set[str]:
    return _settings.switches_of(worker.get_model())


def shared_stores(_worker: RankWorker) -> list[str]:
    engine = _storing_engine()
    return sorted(engine.storage_manager.storage_backends.keys() - OWN_BACKENDS) if engine else []


def keeps_disk(_worker: RankWorker) -> bool:
    engine = _storing_engine()
    return engine is not None and _keeper.disk_of(engine) is not None and _setting.is_enabled()


def keep_disk(worker: RankWorker, run: str, ranks: int, identity: _weights.Identity, known: str | _origins.Evidence) -> None:
    """Lets the rank's disk outlive the engine. known is the origin of the weights, or what it takes besides the digests of their files."""
    origin: Future[str] = Future()
    if isinstance(known, str):
        origin.set_result(known)
    else:
        origin = _origins.find_later(_checkpoint.identify_later(worker.vllm_config), known, run, ranks)
    if keeps_disk(worker) and (engine := _storing_engine()):
        _keeper.start(engine, run, identity, origin)


def identify_files(worker: RankWorker, is_needed: bool) -> list[str]:
    return _checkpoint.identify(worker.vllm_config, is_needed)


def checksum(worker: RankWorker) -> tuple[str, bool]:
    return _checksum.of_model(worker.get_model())


def start(_worker: RankWorker | None, identity: _weights.Identity, layers: str) -> None:
    """The scheduler calls it too, because it can make keys, and has its own connection to the MP servers."""
    set_names(identity, layers)
    if engine := _storing_engine():
        _emptying.weights(engine).identity = identity


def set_names(identity: _weights.Identity, layers: str) -> None:
    _keys.set_identity(identity)
    if layers:
        _names.set_identity(identity, layers)


def loaded_adapters(worker: RankWorker) -> set[int]:
    return worker.list_loras()


def read_adapters(worker: RankWorker, adapters: list[Adapter]) -> set[int]:
    """Loads the adapters of a step, and returns the IDs of all in memory. Those that the rank has go first, so that it evicts none of them."""
    present = worker.list_loras()
    for adapter in sorted(adapters, key=lambda adapter: adapter.lora_int_id not in present):
        worker.add_lora(adapter)
    return worker.list_loras()


def keep_adapters(worker: RankWorker, ids: set[int]) -> None:
    for other in worker.list_loras() - ids:
        worker.remove_lora(other)


def add_adapter(_worker: RankWorker, name: str, files: str) -> bool:
    engine = _storing_engine()
    return engine is None or _emptying.weights(engine).add_adapter(name, files)


def replace_adapter(_worker: RankWorker, name: str, files: str) -> str | None:
    """Removes the chunks from other files of an adapter. It returns why some may have survived."""
    engine = _storing_engine()
    if engine is None:
        return None
    identity = _emptying.weights(engine).identity.with_adapter(name, files)
    return _emptying.empty(engine, identity, partial(_labels.has_other_files, name, files))


def change(_worker: RankWorker, identity: _weights.Identity, layers: str) -> str | None:
    """Empties the rank's own cache, and gives it the shared keys of this identity. It returns why old chunks may have survived."""
    engine = _storing_engine()
    obstacle = _emptying.empty(engine, identity) if engine else None
    set_names(identity, layers)
    _names.rename_rank()
    return obstacle


def _storing_engine() -> Engine | None:
    """With save_only_first_rank, the other ranks have none."""
    engines = (connector.lmcache_engine for connector in connectors if connector.kv_caches)
    return next((engine for engine in engines if engine and engine.storage_manager), None)
