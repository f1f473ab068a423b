"""The test model, and the engine sizes that suit it."""

from dataclasses import dataclass

NAME = "HuggingFaceTB/SmolLM2-135M-Instruct"
LAYERS = 30
TRUNCATED_LAYERS = 2  # This model writes nonsense, but its log probabilities depend on the whole KV cache.
VOCABULARY = range(1000, 49000)  # ordinary tokens
KV_HEADS = 3
HEAD_SIZE = 64

BLOCK_TOKENS = 32  # vLLM's CPU backend rejects the documented 16.
CHUNK_TOKENS = 256  # LMCache's default
MAX_MODEL_TOKENS = 1536
ENGINE_CACHE_TOKENS = 2048  # Small enough that a few requests evict a prompt from the engine's own cache.


@dataclass(frozen=True)
class Model:
    path: str
    layers: int = TRUNCATED_LAYERS
    dtype: str = "float32"  # With 16 bits, rounding would hide small errors.
    ranks: int = 1  # With more than one, the model has a head for keys and values on each.
    replicas: int = 1  # data-parallel ranks
    values_per_token: int = 0  # in one layer of one rank, if the model is not derived from NAME
    block_tokens: int = BLOCK_TOKENS  # if vLLM chooses smaller blocks for the model

    def gib(self, chunks: int) -> float:
        """Returns the size of a rank's cache for this many chunks."""
        value_bytes = 4 if self.dtype == "float32" else 2
        values = self.values_per_token or 2 * HEAD_SIZE * (KV_HEADS if self.ranks == 1 else 1)
        return chunks * CHUNK_TOKENS * self.layers * values * value_bytes / (1 << 30)

    def engine_flags(self) -> list[str]:
        return ["--dtype", self.dtype, "--enforce-eager", "--max-model-len", str(MAX_MODEL_TOKENS), "--max-num-seqs", "4",
                "--gpu-memory-utilization", "0.05", "--kv-cache-memory-bytes", "200000000", "--tensor-parallel-size", str(self.ranks),
                "--num-gpu-blocks-override", str(ENGINE_CACHE_TOKENS // self.block_tokens),
                *(["--data-parallel-size", str(self.replicas), "--api-server-count", "1"] if self.replicas > 1 else []),
                "--compilation-config", '{"custom_ops": ["none"]}']
