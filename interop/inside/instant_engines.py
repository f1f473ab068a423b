"""Mock engines that answer commands at once, so that a benchmark times only the controller.

Usage: instant_engines.py PULL_ADDRESS REPLY_ADDRESS RANKS INSTANCE...

Each line of the standard input is a JSON array of an instance and a prompt. That engine stores the prompt, and later commands
apply to it. The ranks report the same cache events as LMCache's, before they answer, but they neither decode nor hash a
command's tokens.
"""

import json
import sys

import msgspec
import zmq

CPU = "LocalCPUBackend"
CHUNK_TOKENS = 256
BATCH_OPERATIONS = 50  # as in LMCache


class Command(msgspec.Struct):
    type: str
    new_position: tuple[str, str] | None = None
    copy: bool | None = None


class Operation(msgspec.Struct, gc=False):
    op_type: str
    key: int
    seq_num: int


def decode(message: memoryview) -> Command:
    """Decodes a command without its tokens, because even skipping them takes milliseconds. Only "copy" can follow them."""
    head, tokens_key, _ = bytes(message[:1024]).partition(msgspec.msgpack.encode("tokens"))
    if tokens_key:
        head += tokens_key + msgspec.msgpack.encode(None)  # nil replaces the list of tokens.
    if b"MoveWorkerMsg" in head:
        copy_field_bytes = len(msgspec.msgpack.encode("copy")) + 1  # the key, and a boolean of one byte
        head += message[-copy_field_bytes:]
    return msgspec.msgpack.decode(head, type=Command)


class Rank:
    """One worker. Its command port doubles as its P2P port, which kvctrl probes before a move."""

    def __init__(self, instance: str, rank: int, pull: str, reply: str) -> None:
        context = zmq.Context.instance()
        self.identity = {"instance_id": instance, "worker_id": rank}
        self.keys: list[int] = []
        self.sequence = 0
        self.commands = context.socket(zmq.REP)
        port = self.commands.bind_to_random_port("tcp://127.0.0.1")
        self.url = f"127.0.0.1:{port}"
        self.events = context.socket(zmq.PUSH)
        self.events.connect(f"tcp://{pull}")
        with context.socket(zmq.DEALER) as requests:
            requests.connect(f"tcp://{reply}")
            registration = {"type": "RegisterMsg", **self.identity, "ip": "127.0.0.1", "port": port, "peer_init_url": self.url}
            requests.send_multipart([b"", msgspec.msgpack.encode(registration)])
            requests.recv_multipart()

    def store(self, keys: list[int]) -> None:
        if keys != self.keys:
            self.keys = keys
            self.report("admit")

    def clear(self) -> None:
        self.report("evict")
        self.keys = []

    def report(self, kind: str) -> None:
        operations = [Operation(kind, key, sequence) for sequence, key in enumerate(self.keys, self.sequence)]
        self.sequence += len(operations)
        for i in range(0, len(operations), BATCH_OPERATIONS):
            batch = {"type": "BatchedKVOperationMsg", **self.identity, "location": CPU, "operations": operations[i:i + BATCH_OPERATIONS]}
            self.events.send(msgspec.msgpack.encode(batch))

    def answer(self, peers: dict[str, "Rank"]) -> None:
        command = decode(self.commands.recv(copy=False).buffer)
        result = {"num_tokens": len(self.keys) * CHUNK_TOKENS}
        match command.type:
            case "HealthWorkerMsg":
                result = {"error_code": 0}
            case "ClearWorkerMsg":
                self.clear()
            case "CompressWorkerMsg" | "DecompressWorkerMsg":
                self.report("evict")
                self.report("admit")
            case "MoveWorkerMsg":
                peers[command.new_position[0]].store(self.keys)
                if not command.copy:
                    self.clear()
        self.commands.send(msgspec.msgpack.encode({"type": command.type.replace("Msg", "RetMsg"), **result}))


def keys_of(tokens: list[int]) -> list[int]:
    """Returns a prompt's keys under LMCache's default hash."""
    keys = [0]
    for i in range(0, len(tokens), CHUNK_TOKENS):
        keys.append(hash((keys[-1], tuple(tokens[i:i + CHUNK_TOKENS]), ())))
    return keys[1:]


def main(pull: str, reply: str, ranks: int, instances: list[str]) -> None:
    engines = {instance: [Rank(instance, rank, pull, reply) for rank in range(ranks)] for instance in instances}
    by_url = {rank.url: rank for engine in engines.values() for rank in engine}
    by_socket = {rank.commands: rank for rank in by_url.values()}
    poller = zmq.Poller()
    for readable in (sys.stdin.fileno(), *by_socket):
        poller.register(readable, zmq.POLLIN)
    while True:
        for readable, _ in poller.poll():
            if readable in by_socket:
                by_socket[readable].answer(by_url)
            elif line := sys.stdin.readline():
                instance, tokens = json.loads(line)
                keys = keys_of(tokens)
                for rank in engines[instance]:
                    rank.store(keys)
                print("stored", flush=True)
            else:
                return


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], int(sys.argv[3]), sys.argv[4:])
