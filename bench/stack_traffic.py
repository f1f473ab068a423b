"""The workloads of the production-stack benchmark."""

from __future__ import annotations

import itertools
import json
import math
import random
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

COMPLETIONS, CHATS, RESPONSES, MESSAGES = APIS = "/v1/completions", "/v1/chat/completions", "/v1/responses", "/v1/messages"
BYTES_PER_TOKEN = 4
CHUNK_TOKENS = 256  # of the generated workloads


@dataclass(frozen=True, eq=False)
class Request:
    arrival: float
    session: int
    length: int  # in tokens, as are reply_at and system_tokens
    chunk_tokens: int
    chunks: list[int]  # Equal numbers stand for equal prefixes. The last chunk may be partial.
    reply_at: int = 0  # where the model's last reply begins, if there is one
    system_tokens: int = 0
    api: str = CHATS
    streams: bool = True
    fails: bool = False  # on every engine, as if the host of an image were down
    decode_seconds: float = 5

    @cached_property
    def full_chunks(self) -> list[int]:
        return self.chunks[:self.length // self.chunk_tokens]

    def body(self) -> dict[str, Any]:
        """Returns a request of this length, whose text shares its prefixes with other requests as the chunks say."""
        chunk_bytes = self.chunk_tokens * BYTES_PER_TOKEN
        text = "".join([f"{chunk:016}" * (chunk_bytes // 16) for chunk in self.chunks])[:self.length * BYTES_PER_TOKEN]
        question_start = self.system_tokens * BYTES_PER_TOKEN
        reply_start = self.reply_at * BYTES_PER_TOKEN if self.reply_at else len(text)
        return body_for(self.api, text[:question_start], text[question_start:reply_start], text[reply_start:])


def body_for(api: str, system: str, question: str, reply: str = "") -> dict[str, Any]:
    turns = [{"role": "user", "content": question}]
    if reply:
        turns.append({"role": "assistant", "content": reply})
    if api == COMPLETIONS:
        return {"model": "sim", "prompt": system + question + reply}
    if api == RESPONSES:
        return {"model": "sim", "instructions": system, "input": turns, "store": False}
    if api == MESSAGES:
        return {"model": "sim", "system": system, "messages": turns}
    return {"model": "sim", "messages": [{"role": "system", "content": system}, *turns]}


def read_conversations(path: str, chunk_tokens: int, api: str = CHATS) -> list[list[Request]]:
    """Reads a workload that routerbench has written.

    The traces have no roles, so the position of the model's last reply is inferred. If a request continues earlier ones, the
    reply begins where the longest of them ended. If a later turn of a conversation continues none, its client has rewritten
    the conversation, and the reply is placed after its last full chunk.
    """
    conversations: defaultdict[int, list[Request]] = defaultdict(list)
    ends: dict[tuple[int, int], Request] = {}  # the requests so far, by their session and their last full chunk
    continuations: list[tuple[Request, Request]] = []
    with open(path) as lines:
        for row in map(json.loads, lines):
            request = Request(row["timestamp"] / 1000, row["session_id"], row["input_length"], chunk_tokens, row["hash_ids"], api=api)
            session, full = request.session, request.full_chunks
            previous = next((ends[session, chunk] for chunk in reversed(full) if (session, chunk) in ends), None)
            if previous and previous.length < request.length:
                request = replace(request, reply_at=previous.length)
                continuations.append((previous, request))
            elif conversations[session]:
                request = replace(request, reply_at=len(full) * chunk_tokens)
            conversations[session].append(request)
            if full:
                ends[session, full[-1]] = request
    # A partial chunk has an arbitrary number in the file. Give it the number that it has in the next turn, so that the texts agree.
    for previous, request in reversed(continuations):
        previous.chunks[:] = request.chunks[:len(previous.chunks)]
    return list(conversations.values())


def assistant(seed: int, seconds: float) -> Iterator[list[Request]]:
    """People chat with an assistant that has a long system prompt, through all four APIs, and pause to read its answers."""
    system_tokens, conversations_per_second, median_pause = 16_384, 1.5, 30
    rng = random.Random(seed)
    for session, arrival in arrivals(rng, conversations_per_second, seconds):
        turns: list[Request] = []
        for _ in range(rng.randint(1, 6)):
            previous = turns[-1].length if turns else 0
            length = (previous or system_tokens) + rng.randint(100, 1500)
            chunks = chunks_of((0, system_tokens), (session, length))
            turns.append(Request(arrival, session, length, CHUNK_TOKENS, chunks,
                                 reply_at=previous, system_tokens=system_tokens, api=APIS[session % len(APIS)]))
            arrival += rng.lognormvariate(math.log(median_pause), 0.8)
        yield turns


def documents(seed: int, seconds: float) -> Iterator[list[Request]]:
    """An application asks single questions about documents. Every prompt begins with the same worked example."""
    example_tokens, example_reply_at = 1024, 768
    document_count, document_tokens = 300, 8192
    questions_per_second = 3
    rng = random.Random(seed)
    for session, arrival in arrivals(rng, questions_per_second, seconds):
        document = -rng.randint(1, document_count)  # negative, so that it differs from the numbers of the sessions' texts
        end = example_tokens + document_tokens
        length = end + rng.randint(20, 200)
        chunks = chunks_of((0, example_tokens), (document, end), (session, length))
        yield [Request(arrival, session, length, CHUNK_TOKENS, chunks, example_reply_at)]


GENERATORS = {"assistant": assistant, "documents": documents}


def unique_request(number: int, length: int, chunk_tokens: int, **fields: Any) -> Request:
    """Returns a request that shares no prefix with those of a workload, or with one that has another number."""
    first = -(10**9 + number) << 16  # as in chunks_of, for a text whose number is lower than that of any document
    return Request(0, -number, length, chunk_tokens, list(range(first, first + math.ceil(length / chunk_tokens))), **fields)


def arrivals(rng: random.Random, per_second: float, seconds: float) -> Iterator[tuple[int, float]]:
    """Yields the numbers, from 1, and the times of a Poisson process."""
    times = itertools.accumulate(rng.expovariate(per_second) for _ in itertools.count())
    return enumerate(itertools.takewhile(lambda time: time < seconds, times), 1)


def chunks_of(*parts: tuple[int, int]) -> list[int]:
    """Returns the chunks of a prompt. Each part has the number of a text, and the token at which it ends."""
    chunks: list[int] = []
    for text, end in parts:
        chunks += [(text << 16) + position for position in range(len(chunks), math.ceil(end / CHUNK_TOKENS))]
    return chunks
