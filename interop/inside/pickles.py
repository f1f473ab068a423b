"""Sends an engine a pickle that would create a file: as a request to each of its ports, and as the response to its handshake.

    pickles.py FILE HANDSHAKE_ADDRESS REQUEST_ADDRESS WORKER_ADDRESS OWN_ADDRESS PROMPT

The engine must hold the prompt, which is a JSON list of tokens, so that it can be told to copy it to OWN_ADDRESS.
"""

import json
import os
import pickle
import sys
from concurrent.futures import ThreadPoolExecutor

import msgspec
import zmq
from bad_handshakes import TIMEOUT_MS, ask
from nixl._api import nixl_agent

REFUSAL = "does not contain a list of pages"


class Creator:
    def __init__(self, path: str) -> None:
        self._path = path

    def __reduce__(self) -> tuple[object, ...]:
        return os.open, (self._path, os.O_CREAT)


def send_requests(payload: bytes, metadata: bytes, handshakes: str, requests: str, worker: str) -> None:
    messages = {
        handshakes: [{"type": "NixlInitRequest", "local_meta_bytes": payload}],
        requests: [{"type": "BatchedLookupAndGetMsg", "lookup_id": payload, "receiver_id": payload, "keys": [payload], "mem_indexes": []},
                   {"type": "BatchedLookupAndPutMsg", "sender_id": payload, "keys": [payload], "offsets": [], "mem_indexes": []}],
        worker: [{"type": "PinWorkerMsg", "worker_event_id": "", "location": "LocalCPUBackend", "tokens": payload}],
    }
    for address, own in messages.items():
        for request in payload, *own:
            assert not ask(address, request)["type"].endswith(("RetMsg", "Response")), request
    greeting = ask(handshakes, {"type": "NixlInitRequest", "local_meta_bytes": metadata})
    response = ask(handshakes, {"type": "NixlMemRegRequest", "remote_agent_name": greeting["remote_agent_name"], "local_id": "link",
                                "local_xfer_dlist_bytes": payload})
    assert REFUSAL in response["type"], response


def send_responses(payload: bytes, metadata: bytes, worker: str, own: str, prompt: list[int]) -> None:
    greeting = msgspec.msgpack.encode({"type": "NixlInitResponse", "remote_agent_name": b"name", "remote_meta_bytes": metadata})
    pages = msgspec.msgpack.encode({"type": "NixlMemRegResponse", "remote_xfer_dlist_bytes": payload})
    copy = {"type": "MoveWorkerMsg", "worker_event_id": "", "old_position": "LocalCPUBackend", "new_position": [own, "LocalCPUBackend"],
            "tokens": prompt, "copy": True}
    with zmq.Context.instance().socket(zmq.REP) as socket, ThreadPoolExecutor(1) as pool:
        socket.rcvtimeo = TIMEOUT_MS
        socket.bind(f"tcp://{own}")
        for responses, reason in ([payload], "cannot connect"), ([greeting, pages], REFUSAL):
            result = pool.submit(ask, worker, copy)
            for response in responses:
                socket.recv()
                socket.send(response)
            assert reason in result.result()["error"], result.result()


def main(file: str, handshakes: str, requests: str, worker: str, own: str, prompt: str) -> None:
    payload, agent = pickle.dumps(Creator(file)), nixl_agent("pickling")
    agent.deserialize_descs(payload)
    os.remove(file)  # NIXL's own decoder has created it.
    send_requests(payload, agent.get_agent_metadata(), handshakes, requests, worker)
    send_responses(payload, agent.get_agent_metadata(), worker, own, json.loads(prompt))


if __name__ == "__main__":
    main(*sys.argv[1:])
