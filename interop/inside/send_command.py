"""Sends the command on the standard input to a worker, and prints the response. Both are in JSON.

Usage: send_command.py ADDRESS
"""

import json
import sys

import msgspec
import zmq

with zmq.Context() as context, context.socket(zmq.REQ) as socket:
    socket.connect(f"tcp://{sys.argv[1]}")
    socket.send(msgspec.msgpack.encode(json.load(sys.stdin)))
    print(json.dumps(msgspec.msgpack.decode(socket.recv())))
