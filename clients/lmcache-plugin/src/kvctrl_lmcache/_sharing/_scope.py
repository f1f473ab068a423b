"""A request's scope: its tenant, its tags and its LoRA adapter.

The scope's digest is XORed into the first eight tokens that LMCache hashes. Hashes are chained, so all chunks of the
request get keys of their own, while events, commands and transfers keep their format. The model never sees these tokens.
kvctrl masks the tokens of a lookup in the same way, so the digest must not change: see testdata/scopes.json.
"""

import hashlib
import itertools
import operator
import struct
from collections.abc import Mapping

from .._lmcache import Request, Tokens

TAG_PREFIX, ADAPTER_TAG = "lmcache.tag.", "lora"
MASKED_TOKENS = 8
VERIFY_TENANT = "kvctrl-verify"

Mask = tuple[int, ...]  # empty for a request without a scope


def mask(salt: str, tags: Mapping[str, str]) -> Mask:
    if not salt and not tags:
        return ()
    digest = hashlib.sha256()
    for text in salt, *itertools.chain.from_iterable(sorted(tags.items())):
        data = _encode(text)
        digest.update(len(data).to_bytes(8, "big") + data)
    return struct.unpack(f">{MASKED_TOKENS}I", digest.digest())


def masked(tokens: Tokens, words: Mask) -> Tokens:
    return [*map(operator.xor, tokens, words), *tokens[len(words):]] if words else tokens


def mask_of(request: Request) -> Mask | None:
    """Returns None if a tag is neither a string nor an integer, and so has no single spelling."""
    parameters = request.kv_transfer_params or {}
    tags = {name.removeprefix(TAG_PREFIX): value for name, value in parameters.items() if name.startswith(TAG_PREFIX)}
    tags.pop(ADAPTER_TAG, None)  # A client must not choose an adapter's chunks.
    if any(type(value) not in (str, int) for value in tags.values()):
        return None
    return mask(tenant_of(request), {name: str(value) for name, value in tags.items()} | adapter_tags(request))


def tenant_of(request: Request) -> str:
    """Gives all salts of kvctrld verify one tenant. vLLM keeps them apart, so a repeated prompt has to be loaded from LMCache."""
    salt = request.cache_salt or ""
    return VERIFY_TENANT if salt.startswith(VERIFY_TENANT + ".") else salt


def adapter_tags(request: Request) -> dict[str, str]:
    """Returns the tag that LMCache 0.5.8 uses on MP servers. kvctrl has to compute it, so it cannot cover the adapter's files."""
    adapter = request.lora_request
    if adapter is None:
        return {}
    return {ADAPTER_TAG: hashlib.blake2b(_encode(f"{adapter.lora_name}\0{adapter.lora_path}"), digest_size=16).hexdigest()}


def without_tags(configs: Mapping[str, object] | None) -> dict[str, object] | None:
    """Keeps the tags out of LMCache's keys. Events omit them, so they would hide a chunk from the index and from commands."""
    return {name: value for name, value in (configs or {}).items() if not name.startswith(TAG_PREFIX)} or None


def _encode(text: str) -> bytes:
    return text.encode(errors="surrogatepass")
