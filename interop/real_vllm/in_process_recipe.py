"""Reads the commands and files of docs/in-process.md, and adapts them to a single machine. Every adaptation is in this file."""

import json
import os
import re
import shlex
from typing import Any

import release
from controllers import Endpoint
from processes import Ports
from real_vllm.manual import ROOT, Page
from real_vllm.model import BLOCK_TOKENS, Model

PAGE = os.path.join(ROOT, "docs", "in-process.md")
UNMODIFIED_PAGE = os.path.join(ROOT, "docs", "reference", "without-plugin.md")
CPU_CACHE_CHUNKS = 24
DOCUMENTED_MODEL = "Qwen/Qwen3-0.6B"
PLUGIN = "./clients/lmcache-plugin"


def engine_flags(model: Model) -> list[str]:
    return ["--block-size", str(BLOCK_TOKENS), "--enable-prompt-tokens-details", *model.engine_flags()]


class Recipe:
    def __init__(self, page_path: str = PAGE) -> None:
        self._page = Page(page_path)

    def pairs(self) -> dict[tuple[str, str], list[list[str]]]:
        """Returns the packages of each pip command that installs a supported pair, by the versions of vLLM and LMCache."""
        return {(match[2], match[3]): [command.split() for command in match[1].split(" && pip install ")]
                for match in re.finditer(r"pip install (vllm==([\w.]+)[^`#\n]* lmcache==([\w.]+)[^`#\n]*)", self._page.text)}

    def lmcache_yaml(self, instance: str, controller: Endpoint, ports: Ports, model: Model, disk: bool) -> str:
        def rank_ports() -> str:
            return ", ".join(str(ports.take()) for _ in range(model.ranks * model.replicas))

        text = self._page.block("enable_controller:", {
            "vllm-a": instance,
            "127.0.0.1:8300": controller.address("pull"),
            "127.0.0.1:8400": controller.address("reply"),
            "8500": rank_ports(),
            "size: 160": f"size: {model.gib(CPU_CACHE_CHUNKS)}",
        })
        text += self._page.block("enable_p2p:", {"8200": rank_ports(), "8201": rank_ports()})
        text += "extra_config: {p2p_socket_recv_timeout_ms: 100000}\n"  # On a busy machine, a held transfer can exceed 30 s.
        if disk:
            text += self.disk_yaml("disk")
        return text

    def disk_yaml(self, path: str) -> str:
        return self._page.block("local_disk:", {"/var/cache/lmcache": path, "size: 500": "size: 1"})

    def peer_reads_yaml(self) -> str:
        """Returns the lines that turn on reads from peers."""
        return self._page.block("enable_async_loading:", {})

    def engine(self, model: Model, lmcache_version: str, port: int, has_plugin: bool = True) -> tuple[dict[str, str], list[str]]:
        """Returns the environment variables and the command that start an engine, with or without the current plugin."""
        words = self._page.command("LMCACHE_CONFIG_FILE=", {DOCUMENTED_MODEL: shlex.quote(model.path)})
        program = words.index("vllm")
        variables = dict(word.split("=", 1) for word in words[:program])
        command = words[program:]
        if not has_plugin:
            variables["PYTHONHASHSEED"] = "0"
        if not has_plugin and release.numbers(lmcache_version) == (0, 5, 7):
            command[command.index("--kv-transfer-config") + 1] = json.dumps(self.lmcaches_connector(lmcache_version))
        return variables, [*command, "--port", str(port), *engine_flags(model)]

    def connector(self) -> dict[str, Any]:
        return dict(json.loads(self._page.command("LMCACHE_CONFIG_FILE=", {})[-1]))

    def prefill_decode_connector(self) -> dict[str, Any]:
        return dict(json.loads(self._page.block('{"kv_connector": "MultiConnector"', {})))

    @staticmethod
    def lmcaches_connector(lmcache_version: str) -> dict[str, Any]:
        """Returns the configuration that selects LMCache's own connector instead of vLLM's."""
        moved = {"lmcache.integration": "lmcache.inprocess.integration"} if release.numbers(lmcache_version) >= (0, 5, 8) else {}
        return dict(json.loads(Page(UNMODIFIED_PAGE).block('{"kv_connector"', moved)))
