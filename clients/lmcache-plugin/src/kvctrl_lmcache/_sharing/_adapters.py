"""Tracks the files from which the ranks have loaded each LoRA adapter. vLLM identifies an adapter only by its name and path.

The ranks read the files when the adapter is added, and again whenever it has been evicted, which by default happens at every switch
between two adapters. The scheduler has them do that before it plans a step's stores, and examines the files before and after the read.
An adapter in memory costs no I/O. If the files change during the read, or while requests wait for it, the adapter is in doubt, and its
requests bypass LMCache, until it is certain that the ranks read the files again.

For an adapter from the Hub, the ranks would fetch the latest commit at every read. They keep to the one that was added instead.
"""

import copy
import importlib
import logging
import os
import re
import uuid
from collections.abc import Callable
from dataclasses import dataclass

from .. import _upstream
from .._lmcache import Adapter, RankWorker
from . import _digests, _weights

FILES = "adapter_config.json", "adapter_model.safetensors", "adapter_model.bin", "adapter_model.pt"
OPTIONS = "lora_dtype", "target_modules", "enable_tower_connector_lora"  # of the engine

_logger = logging.getLogger(__package__)
_directories: dict[str, str] = {}  # in a rank, by name_of


@dataclass
class Loaded:
    id: int
    directory: str
    files: list[_digests.File]
    digest: str
    generation: str  # see _generations
    is_in_doubt: bool = False


def name_of(adapter: Adapter) -> str:
    return f"{adapter.lora_name}={adapter.lora_path}"


def set_directory(_worker: RankWorker, name: str, directory: str) -> None:
    _directories[name] = directory


def load_adapter(original: Callable[..., object], manager: object, adapter: Adapter) -> object:
    """Has a rank read the files that the scheduler has examined. On another node, or after a cleanup, it downloads the same commit."""
    if (name := name_of(adapter)) in _directories:
        if not os.path.isdir(_directories[name]):
            commit = _commit_of(adapter, _directories[name])
            _directories[name] = _download_commit(adapter, commit) if commit else _download(adapter)
        adapter = copy.copy(adapter)
        adapter.lora_path = _directories[name]
    return original(manager, adapter)


@dataclass(frozen=True)
class Listener:
    """The engine's side. It identifies an adapter by name_of."""

    loaded_ids: Callable[[], set[int]]  # asks the ranks
    read: Callable[[list[Adapter]], set[int]]  # has them load adapters, and returns the IDs that they have then
    on_locate: Callable[[str, str], object]  # gets the name of an adapter, and the directory from which the ranks must read it
    on_load: Callable[[str, str], None]  # gets the name of an adapter whose weights may be new, and their digest
    on_doubt: Callable[[str], None]  # gets the name of one whose requests may not get the weights that they were admitted with


class Adapters:
    """Only the scheduler's thread uses it."""

    def __init__(self, config: object) -> None:
        self._options = [str(getattr(config, name, None)) for name in OPTIONS]
        self._by_name: dict[str, Loaded] = {}
        self._in_memory: set[int] | None = None  # the IDs that the ranks have, if known
        self._checked: set[str] = set()  # since the last step

    def digests(self) -> dict[str, str]:
        return {name: loaded.digest for name, loaded in self._by_name.items() if not loaded.is_in_doubt}

    def forget_memory(self) -> None:
        """The ranks may have loaded or evicted adapters."""
        self._in_memory = None

    def in_memory(self, engine: Listener) -> set[int]:
        if self._in_memory is None:
            self._in_memory = engine.loaded_ids()
        return self._in_memory

    def add(self, adapter: Adapter, load: Callable[[], bool], engine: Listener) -> bool:
        """Has the ranks load an adapter. Each API server adds those of --lora-modules, but the ranks read them only once."""
        if not self._will_be_read(adapter, engine):
            return load()
        directory = _locate(adapter, engine)
        files = _examine(directory)
        self.forget_memory()
        result = load()
        self._record(adapter, directory, files if _are_same(_examine(directory), files) else [], engine)
        return result

    def of_request(self, adapter: Adapter, engine: Listener) -> Loaded | None:
        """Returns None if the adapter is in doubt. Programs that embed vLLM need not add an adapter before they use it."""
        if self._will_be_read(adapter, engine):
            self._check(adapter, engine)
            if adapter.load_inplace or self._certain(adapter) is None:
                known = self._by_name.get(name_of(adapter))
                directory = known.directory if known and not adapter.load_inplace else _locate(adapter, engine)
                self._record(adapter, directory, _examine(directory), engine)
        return self._certain(adapter)

    def before_read(self, adapter: Adapter, engine: Listener) -> None:
        if self._will_be_read(adapter, engine) and name_of(adapter) not in self._checked:
            self._check(adapter, engine)

    def before_step(self, adapters: list[Adapter], engine: Listener) -> None:
        """Has the ranks read the adapters that a step needs. If the step did that, it could store the work of new files under the old keys."""
        if not (unread := [adapter for adapter in adapters if self._will_be_read(adapter, engine)]):
            return
        for adapter in unread:
            self.before_read(adapter, engine)
        self._in_memory = engine.read(adapters)
        for adapter in unread:
            self._check_read(adapter, engine)

    def end_step(self) -> None:
        self._checked.clear()

    def _will_be_read(self, adapter: Adapter, engine: Listener) -> bool:
        return bool(adapter.load_inplace) or adapter.lora_int_id not in self.in_memory(engine)

    def _check(self, adapter: Adapter, engine: Listener) -> None:
        """Notices new files. A rank restores those of a commit if they are deleted."""
        if (loaded := self._certain(adapter)) is None:
            return
        self._checked.add(name_of(adapter))
        files = _examine(loaded.directory)
        if _are_same(files, loaded.files) or (not files and _commit_of(adapter, loaded.directory)):
            return
        if self._digest(adapter, files) == loaded.digest:
            loaded.files = files
        else:
            self._doubt(name_of(adapter), "its files have changed", engine)

    def _check_read(self, adapter: Adapter, engine: Listener) -> None:
        """Equal contents are not enough after a change, because the ranks may have read others in between."""
        if (loaded := self._certain(adapter)) is None:
            return
        if _commit_of(adapter, loaded.directory):  # It never changes, but a rank may have downloaded it again.
            self._check(adapter, engine)
        elif not _are_same(_examine(loaded.directory), loaded.files):
            self._doubt(name_of(adapter), "its files have changed", engine)

    def doubt_all(self, reason: str, engine: Listener) -> None:
        for name in self.digests():
            self._doubt(name, reason, engine)

    def _certain(self, adapter: Adapter) -> Loaded | None:
        loaded = self._by_name.get(name_of(adapter))
        return loaded if loaded and loaded.id == adapter.lora_int_id and not loaded.is_in_doubt else None

    def _record(self, adapter: Adapter, directory: str, files: list[_digests.File], engine: Listener) -> None:
        name = name_of(adapter)
        for other_name, other in self._by_name.items():
            if other.id == adapter.lora_int_id and other_name != name and not other.is_in_doubt:  # It is replaced from another path.
                other.is_in_doubt = True
                engine.on_doubt(other_name)
        old = self._by_name.get(name)
        digest = old.digest if old and old.digest and _are_same(files, old.files) else self._digest(adapter, files)
        if old and not old.is_in_doubt and old.digest == digest:
            old.id, old.files = adapter.lora_int_id, files
            return
        if old:
            engine.on_doubt(name)
        elif not digest:
            _logger.warning("kvctrl-lmcache: requests for the adapter %s bypass LMCache, because the scheduler cannot read its files", name)
        self._by_name[name] = Loaded(adapter.lora_int_id, directory, files, digest, uuid.uuid4().hex if old else "", is_in_doubt=not digest)
        if digest:
            engine.on_load(name, digest)

    def _doubt(self, name: str, reason: str, engine: Listener) -> None:
        _logger.warning("kvctrl-lmcache: requests for the adapter %s bypass LMCache until it is loaded again, because %s", name, reason)
        self._by_name[name].is_in_doubt = True
        engine.on_doubt(name)

    def _digest(self, adapter: Adapter, files: list[_digests.File]) -> str:
        """Returns an empty string if the files are missing, or are being written."""
        try:
            return _weights.digest([_digests.of_files(files), adapter.is_3d_lora_weight, self._options]) if files else ""
        except OSError:
            return ""


def _download(adapter: Adapter) -> str:
    """Returns the directory of an adapter, whose path can also name a repository of the Hub."""
    return str(_upstream.get("get_adapter_absolute_path")(adapter.lora_path))


def _commit_of(adapter: Adapter, directory: str) -> str | None:
    """Returns None unless the directory is a snapshot of the repository that the adapter's path names."""
    match = re.search(rf"/models--{re.escape(adapter.lora_path.replace('/', '--'))}/snapshots/([0-9a-f]{{40}})/?$", directory)
    return match[1] if match else None


def _download_commit(adapter: Adapter, commit: str) -> str:
    return str(importlib.import_module("huggingface_hub").snapshot_download(adapter.lora_path, revision=commit))


def _locate(adapter: Adapter, engine: Listener) -> str:
    try:
        directory = _download(adapter)
    except Exception:  # The ranks report why the adapter cannot be found.
        return adapter.lora_path
    if directory != adapter.lora_path:
        engine.on_locate(name_of(adapter), directory)
    return directory


def _examine(directory: str) -> list[_digests.File]:
    return _digests.examine(os.path.join(directory, name) for name in FILES)


def _are_same(files: list[_digests.File], others: list[_digests.File]) -> bool:
    """A copy can keep the time of modification, and an adapter is small enough to hash again after any change."""
    return files == others and all(file.changed == other.changed for file, other in zip(files, others))
