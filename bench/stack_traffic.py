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

COMPLETIONS = "/v1/completions"
CHATS = "/v1/chat/completions"
RESPONSES = "/v1/responses"
MESSAGES = "/v1/messages"
APIS = COMPLETIONS, CHATS, RESPONSES, MESSAGES

BYTES_PER_TOKEN = 4
CHUNK_TOKENS = 256  # of the generated workloads

# A generated prompt consists of numbered texts. A chunk's number combines that of its text with its position.
POSITION_BITS = 16
SHARED_TEXT = 0  # It begins every prompt. The texts of sessions are positive, and documents are negative.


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
        # The text of a chunk repeats its number, in 16 digits.
        chunk_texts = [f"{chunk:016}" * (chunk_bytes // 16) for chunk in self.chunks]
        text = "".join(chunk_texts)[:self.length * BYTES_PER_TOKEN]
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
            request = Request(arrival=row["timestamp"] / 1000, session=row["session_id"], length=row["input_length"],
                              chunk_tokens=chunk_tokens, chunks=row["hash_ids"], api=api)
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
    system_tokens = 16_384
    conversations_per_second = 1.5
    median_pause = 30  # seconds
    rng = random.Random(seed)
    for session, arrival in arrivals(rng, conversations_per_second, seconds):
        turns: list[Request] = []
        for _ in range(rng.randint(1, 6)):
            previous = turns[-1].length if turns else 0
            length = (previous or system_tokens) + rng.randint(100, 1500)
            chunks = chunks_of((SHARED_TEXT, system_tokens), (session, length))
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
        document = -rng.randint(1, document_count)
        end = example_tokens + document_tokens
        length = end + rng.randint(20, 200)
        chunks = chunks_of((SHARED_TEXT, example_tokens), (document, end), (session, length))
        yield [Request(arrival, session, length, CHUNK_TOKENS, chunks, reply_at=example_reply_at)]


GENERATORS = {"assistant": assistant, "documents": documents}


def unique_request(number: int, length: int, chunk_tokens: int, **fields: Any) -> Request:
    """Returns a request that shares no prefix with those of a workload, or with one that has another number."""
    text = -(10**9 + number)  # lower than the number of any document
    first = text << POSITION_BITS
    chunks = list(range(first, first + math.ceil(length / chunk_tokens)))
    return Request(arrival=0, session=-number, length=length, chunk_tokens=chunk_tokens, chunks=chunks, **fields)


def arrivals(rng: random.Random, per_second: float, seconds: float) -> Iterator[tuple[int, float]]:
    """Yields the numbers, from 1, and the times of a Poisson process."""
    time = 0.0
    for number in itertools.count(1):
        time += rng.expovariate(per_second)
        if time >= seconds:
            return
        yield number, time


def chunks_of(*parts: tuple[int, int]) -> list[int]:
    """Returns the chunks of a prompt. Each part has the number of a text, and the token at which it ends."""
    chunks: list[int] = []
    for text, end in parts:
        positions = range(len(chunks), math.ceil(end / CHUNK_TOKENS))
        chunks += [(text << POSITION_BITS) + position for position in positions]
    return chunks
