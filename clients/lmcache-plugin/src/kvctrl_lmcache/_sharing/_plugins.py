"""Names the foreign code in a rank, which can make its weights differ from their files, for example by merging a delta into them."""

from .. import _upstream
from .._lmcache import RankWorker

TRUSTED_PACKAGES = "vllm", "lmcache", "kvctrl_lmcache"


def foreign(worker: RankWorker) -> set[str]:
    """A plugin is exempt if its entry point has the attribute changes_weights = False."""
    plugins = _upstream.get("load_plugins_by_group")("vllm.general_plugins")
    modules = {name: plugin.__module__ for name, plugin in plugins.items() if getattr(plugin, "changes_weights", True)}
    parallel = worker.vllm_config.parallel_config
    modules |= {name: name for name in (parallel.worker_cls, parallel.worker_extension_cls) if name}
    return {name for name, module in modules.items() if module.partition(".")[0] not in TRUSTED_PACKAGES}
