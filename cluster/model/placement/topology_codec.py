"""The topology as the Router sends it, and as a node keeps it in a file."""

from __future__ import annotations

import msgspec

from ...errors import Unavailable
from .topology import FORMAT, Topology

_topologies = msgspec.msgpack.Decoder(Topology)
_topology_files = msgspec.json.Decoder(Topology)


class _FileFields(msgspec.Struct):
    """Additional fields of a node's topology file. `ray_session`: name of the Ray session in which it is valid."""

    ray_session: str = ""


_file_fields = msgspec.json.Decoder(_FileFields)


def decode_topology(data: bytes) -> Topology:
    """Decode a topology. Raises Unavailable when it is malformed, or has a later format."""
    return _decode(data, _topologies)


def encode_topology_file(topology: Topology, ray_session: str) -> bytes:
    """Encode the topology file that a node keeps beside its data, so that it can start without the Router."""
    return msgspec.json.encode({**msgspec.to_builtins(topology), "ray_session": ray_session})


def decode_topology_file(data: bytes, ray_session: str | None) -> Topology:
    """Decode a topology file. Raises the errors of `decode_topology`, and Unavailable if the Ray session has changed.

    The folder may be a copy: the secret and the addresses are then those of the original's nodes.
    `ray_session`: None for any, if the caller knows that the folder's node is running.
    """
    topology = _decode(data, _topology_files)
    if ray_session is not None and _file_fields.decode(data).ray_session != ray_session:
        raise Unavailable("it was saved in another Ray session")
    return topology


def _decode(data: bytes, decoder: msgspec.msgpack.Decoder[Topology] | msgspec.json.Decoder[Topology]) -> Topology:
    try:
        topology = decoder.decode(data)
    except msgspec.MsgspecError as error:
        raise Unavailable(f"malformed topology: {error}") from None
    if topology.format > FORMAT:
        raise Unavailable(
            f"the topology has format {topology.format}, but this program supports up to {FORMAT}: upgrade it"
        )
    return topology
