"""Both sides of the handshake in which two ranks map each other's memory. The messages are LMCache's, so any engine can take part.

LMCache's own code neither reports a failure nor undoes it, and does not tell to which process a link leads.
"""

from .._lmcache import TransferChannel
from . import _descriptors, _links
from ._network import Connection, Message

SECONDS = 15.0  # for a whole handshake


async def initiate(channel: TransferChannel, connection: Connection, peer: str, own_link: str, peer_link: str) -> str:
    """Returns the address at which the peer takes requests. This rank then knows the link as own_link, and the peer as peer_link."""

    async def call(request: Message, response_type: str) -> Message:
        response = await connection.call(request, SECONDS)
        if response["type"] != response_type:
            raise RuntimeError(f"the handshake has failed: {response['type']}")
        return response

    links, agent = _links.of(channel), channel.nixl_agent
    greeting = await call({"type": "NixlInitRequest", "local_meta_bytes": agent.get_agent_metadata()}, "NixlInitResponse")
    connection_id = links.connect(greeting["remote_meta_bytes"], peer)
    memory = await call({"type": "NixlMemRegRequest", "remote_agent_name": greeting["remote_agent_name"], "local_id": peer_link,
                         "local_xfer_dlist_bytes": _describe_pages(channel)}, "NixlMemRegResponse")
    links.add(own_link, connection_id, _descriptors.decode(channel.nixl_wrapper.xfer_descs, memory["remote_xfer_dlist_bytes"]))
    address: str = (await call({"type": "P2PInitSideMsg"}, "P2PInitSideRetMsg"))["peer_lookup_url"]
    return address


def respond(channel: TransferChannel, request: Message, peer: str) -> Message:
    links, agent = _links.of(channel), channel.nixl_agent
    match request["type"]:
        case "NixlInitRequest":
            connection_id = links.connect(request["local_meta_bytes"], peer)  # The peer only returns it in its next message.
            return {"type": "NixlInitResponse", "remote_agent_name": connection_id, "remote_meta_bytes": agent.get_agent_metadata()}
        case "NixlMemRegRequest":
            pages = _descriptors.decode(channel.nixl_wrapper.xfer_descs, request["local_xfer_dlist_bytes"])
            links.add(request["local_id"], request["remote_agent_name"], pages)
            return {"type": "NixlMemRegResponse", "remote_xfer_dlist_bytes": _describe_pages(channel)}
        case "P2PInitSideMsg":
            return {"type": "P2PInitSideRetMsg", "peer_lookup_url": channel.peer_lookup_url}
    raise ValueError(f"unknown message {request['type']!r:.80}")


def _describe_pages(channel: TransferChannel) -> bytes:
    return channel.nixl_agent.get_serialized_descs(channel.nixl_wrapper.xfer_descs)
