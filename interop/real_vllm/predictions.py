"""Compares the prediction of POST /query with the cached_tokens that a real engine reports for the same chat request."""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass

from processes import GaveUp, wait_until
from real_vllm.chat import Conversation, random_text
from real_vllm.client import call
from real_vllm.model import BLOCK_TOKENS, CHUNK_TOKENS, ENGINE_CACHE_TOKENS
from real_vllm.mp_fixture import MPFixture
from real_vllm.mp_recipe import NODES, SERVED_MODEL, Node
from routing.routers import ask

L1_CHUNKS = 22  # few enough that the scenarios overflow L1
TENANTS = ("alice", "bob")

EXACT = "exact"
LAST_BLOCK = "last block recomputed"
P2P_HIT = "P2P hit"
WRONG = "WRONG"

EXPLANATIONS = {
    LAST_BLOCK: "the whole prompt is cached, and vLLM recomputes the last token or block to produce the first output token",
    P2P_HIT: "the MP server loaded the prefix from its peer's L1, and /query credits the prefix only to the peer's engine",
    WRONG: "no known cause explains the difference",
}


@dataclass(frozen=True)
class Prediction:
    """The cached prefix of one engine in a /query response, in tokens. Each tier includes the tiers before it."""

    gpu: int = 0
    cpu: int = 0
    disk: int = 0


@dataclass(frozen=True)
class Sample:
    """One chat request, with the prediction before the request and the engine's report after it."""

    scenario: str
    server_id: str
    tenant: str
    prompt_tokens: int
    predicted: Prediction
    peer_predicted: Prediction | None  # the other engine's prediction, or None if P2P is off
    cached_tokens: int
    gpu_cached_tokens: int  # the part of cached_tokens that the engine found in its own cache

    def verdict(self) -> str:
        """Returns EXACT, the known cause of a difference, or WRONG."""
        if not self._equal_up_to_last_block(self.predicted.gpu, self.gpu_cached_tokens):
            return WRONG
        if self.predicted.disk == self.cached_tokens:
            return EXACT
        if self._equal_up_to_last_block(self.predicted.disk, self.cached_tokens):
            return LAST_BLOCK
        if self.peer_predicted and self.cached_tokens > self.predicted.disk:
            peer_chunk_tokens = self.peer_predicted.cpu // CHUNK_TOKENS * CHUNK_TOKENS
            if self._equal_up_to_last_block(peer_chunk_tokens, self.cached_tokens):
                return P2P_HIT
        return WRONG

    def _equal_up_to_last_block(self, predicted: int, actual: int) -> bool:
        whole_prompt_cached = predicted == self.prompt_tokens and actual >= self.prompt_tokens - BLOCK_TOKENS
        return predicted == actual or whole_prompt_cached


# A run proves nothing about a case that did not occur, so each of these cases needs at least one sample.
REQUIRED_CASES: dict[str, Callable[[Sample], bool]] = {
    "a hit in the engine's own cache": lambda s: s.gpu_cached_tokens > 0,
    "a hit in L1 after an eviction from the engine's cache": lambda s: s.predicted.cpu > s.predicted.gpu,
    "a hit in L2 after an eviction from L1": lambda s: s.scenario == "mixed traffic" and s.predicted.disk > s.predicted.cpu,
    "a hit in L2 after a restart": lambda s: s.scenario == "restarted server" and s.predicted.disk > s.predicted.cpu,
    "a hit in LMCache behind a first chunk that only the engine holds":
        lambda s: s.scenario == "first chunk only in GPU" and s.cached_tokens > s.gpu_cached_tokens >= CHUNK_TOKENS,
    "a P2P hit": lambda s: s.verdict() == P2P_HIT,
}

ROW = "{:>3}  {:<24} {:<6} {:<6} {:>6}  {:>5} {:>5} {:>5}  {:>6} {:>6}  {}"
HEADER = ROW.format("#", "SCENARIO", "SERVER", "TENANT", "PROMPT", "GPU", "CPU", "DISK", "CACHED", "IN GPU", "RESULT")


def missing_cases(samples: list[Sample]) -> list[str]:
    return [case for case, matches in REQUIRED_CASES.items() if not any(map(matches, samples))]


class PredictionTest:
    """Sends chat requests directly to the engines, and records and prints a Sample for each request."""

    def __init__(self, fixture: MPFixture, seed: int) -> None:
        self._fixture = fixture
        self._rng = random.Random(f"predictions-{seed}")
        self._scenario = ""
        self.samples: list[Sample] = []

    def run_without_p2p(self) -> None:
        """Runs the scenarios that need MP servers with an L1 of L1_CHUNKS and no P2P."""
        print(HEADER, flush=True)
        self._separate_tenants()
        aligned = self._aligned_prompt()
        conversations = self._mixed_traffic()
        self._scenario = "aligned prompt"
        self._send(NODES[0], aligned)  # The mixed traffic has evicted this prompt from the engine's cache.
        self._first_chunk_only_in_gpu()
        self._deleted_prompt()
        self._restarted_server(conversations)

    def run_with_p2p(self) -> None:
        """Sends the turns of each conversation to alternating engines."""
        print(HEADER, flush=True)
        self._scenario = "P2P"
        for tenant, (first, second) in zip(TENANTS, (NODES, NODES[::-1])):
            conversation = Conversation(tenant=tenant)
            self._send_turn(first, conversation, 300)
            self._send_turn(second, conversation, 260)
            self._send_turn(first, conversation, 40)

    def _separate_tenants(self) -> None:
        """Sends the same messages for both tenants and without a salt. Only a tenant's own requests may produce hits."""
        self._scenario = "separate tenants"
        messages = [random_text(self._rng, 300), random_text(self._rng, 40)]
        for turns in (1, 2):
            for tenant in (TENANTS[0], "", TENANTS[1]):
                self._send(NODES[0], Conversation(tenant=tenant, user_messages=messages[:turns]))

    def _aligned_prompt(self) -> Conversation:
        """Sends a prompt twice that ends on a chunk boundary, and returns its conversation."""
        self._scenario = "aligned prompt"
        conversation = Conversation(user_messages=[random_text(self._rng, 100)])
        padding = 2 * CHUNK_TOKENS - len(self._tokenize(conversation))
        conversation.user_messages[0] += " " + random_text(self._rng, padding)
        self._send(NODES[0], conversation)
        self._send(NODES[0], conversation)
        return conversation

    def _mixed_traffic(self) -> list[Conversation]:
        """Overflows the first engine's cache and its server's L1 with conversations that share a system prompt."""
        self._scenario = "mixed traffic"
        system_prompt = random_text(self._rng, 280)
        conversations = [Conversation(system_prompt, TENANTS[i % 2]) for i in range(10)]
        for conversation in conversations:
            self._send_turn(NODES[0], conversation, self._rng.randint(480, 600))
        for conversation in conversations:
            self._send_turn(NODES[0], conversation, self._rng.randint(20, 80))
        for conversation in self._rng.choices(conversations[:3], k=8):
            self._send_turn(self._rng.choice(NODES), conversation, self._rng.randint(20, 50))
        return conversations

    def _first_chunk_only_in_gpu(self) -> None:
        """Leaves a system prompt only in the engine's cache, and the rest of a conversation only in LMCache."""
        self._scenario = "first chunk only in GPU"
        node = NODES[1]
        system_prompt = random_text(self._rng, 280)
        conversation = Conversation(system_prompt)
        self._send_turn(node, conversation, 250)
        self._delete(node, self._tokenize(conversation)[:CHUNK_TOKENS])
        # These requests keep the system prompt in the engine's cache, and evict the rest of the conversation.
        for _ in range(4):
            self._send_turn(node, Conversation(system_prompt), ENGINE_CACHE_TOKENS // 4 - 50)
        self._send_turn(node, conversation, 40)

    def _deleted_prompt(self) -> None:
        """Deletes a prompt that only LMCache holds, while the engine is idle and publishes no events."""
        self._scenario = "deleted prompt"
        node = NODES[0]
        conversation = Conversation()
        self._send_turn(node, conversation, 300)
        # These requests evict the conversation from the engine's cache, but not from L1.
        for _ in range(3):
            self._send_turn(node, Conversation(), ENGINE_CACHE_TOKENS // 3)
        self._delete(node, self._tokenize(conversation))
        self._send_turn(node, conversation, 40)

    def _restarted_server(self, conversations: list[Conversation]) -> None:
        """Continues conversations after their MP server has lost its L1, and starts a new conversation."""
        self._scenario = "restarted server"
        node = NODES[0]
        self._fixture.wait_index_current()
        self._fixture.restart_servers([node], L1_CHUNKS)
        new_conversation = Conversation(tenant=TENANTS[0])
        self._send_turn(node, new_conversation, 300)
        for conversation in [*conversations[4:], new_conversation]:
            self._send_turn(node, conversation, 30)

    def _send_turn(self, node: Node, conversation: Conversation, tokens: int) -> None:
        conversation.user_messages.append(random_text(self._rng, tokens))
        self._send(node, conversation)

    def _send(self, node: Node, conversation: Conversation) -> None:
        token_ids = self._tokenize(conversation)
        self._fixture.wait_index_current()
        predictions = wait_until("all replicas return the same prediction", lambda: self._agreed_predictions(token_ids, conversation.tenant))
        # cached_token_stats makes LMCache's connector report the hit in the engine's own cache separately.
        body = {**conversation.request(), "kv_transfer_params": {"cached_token_stats": True}}
        response = call(f"{node.engine_url}/v1/chat/completions", body)
        usage = response["usage"]
        if usage["prompt_tokens"] != len(token_ids):
            raise GaveUp(f"the chat request has {usage['prompt_tokens']} prompt tokens, but /tokenize returned {len(token_ids)}")
        peer = next(other for other in NODES if other != node)
        sample = Sample(
            scenario=self._scenario,
            server_id=node.server_id,
            tenant=conversation.tenant,
            prompt_tokens=len(token_ids),
            predicted=predictions[node],
            peer_predicted=predictions[peer] if self._fixture.p2p else None,
            cached_tokens=usage["prompt_tokens_details"]["cached_tokens"],
            gpu_cached_tokens=response["kv_transfer_params"]["cached_token_stats"]["num_vllm_cached_tokens"],
        )
        self.samples.append(sample)
        print(ROW.format(len(self.samples), sample.scenario, sample.server_id, sample.tenant or "-", sample.prompt_tokens,
                         sample.predicted.gpu, sample.predicted.cpu, sample.predicted.disk,
                         sample.cached_tokens, sample.gpu_cached_tokens, sample.verdict()), flush=True)

    def _agreed_predictions(self, token_ids: list[int], tenant: str) -> dict[Node, Prediction]:
        """Returns the prediction for each engine, or an empty dictionary while the replicas disagree."""
        first, *others = (self._query(replica.url, token_ids, tenant) for replica in self._fixture.cluster.running())
        return first if all(other == first for other in others) else {}

    @staticmethod
    def _query(replica_url: str, token_ids: list[int], tenant: str) -> dict[Node, Prediction]:
        body = {"model_name": SERVED_MODEL, "token_ids": token_ids, **({"cache_salt": tenant} if tenant else {})}
        status, response = ask(f"{replica_url}/query", body)
        predictions = dict.fromkeys(NODES, Prediction())
        if status == 404:  # Nothing is cached for the model yet.
            return predictions
        if status != 200:
            raise GaveUp(f"{replica_url}/query returned {status}: {response}")
        for node in NODES:
            if match := response["instances"].get(node.engine_address):
                predictions[node] = Prediction(gpu=match["gpu"], cpu=match["cpu"], disk=match["disk"])
        return predictions

    @staticmethod
    def _tokenize(conversation: Conversation) -> list[int]:
        body = {"model": SERVED_MODEL, "messages": conversation.request()["messages"]}
        token_ids: list[int] = call(f"{NODES[0].engine_url}/tokenize", body)["tokens"]
        return token_ids

    def _delete(self, node: Node, token_ids: list[int]) -> None:
        """Deletes the unsalted chunks of a prompt from L1 and L2."""
        self._fixture.wait_index_current()
        result = self._fixture.kvctrld("delete", node.server_id, "--salt", "", "--tokens", ",".join(map(str, token_ids)))
        if result.returncode:
            raise GaveUp(f"kvctrld delete exited with {result.returncode}: {result.stderr.strip()}")
