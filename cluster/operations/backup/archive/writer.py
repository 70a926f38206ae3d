"""Decides whether this cluster may write backups to a folder: only a family's holder (`families.py`), not its copy.

A copy of a data folder has the cluster's id and `backup.uri`: its backups would become the latest, and its pruning
would remove the original's. So a file beside the backups has the `folders_token` of the first one that wrote there.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress

from ....errors import Corrupt, Rejected
from ....infra.scripting.drive import drive
from ....infra.scripting.view import View
from ....infra.transports.base import Transport
from ...sink.ownership import folders_token
from ...sink.settings import SinkSettings
from .destinations import role_of
from .erasure_files import write_role_files
from .families import Families
from .format import WRITER_PREFIX
from .leases import cluster_tag
from .reader import complete_backups
from .target import Target

ANOTHER_WRITES = (  # short enough for an alarm
    "another copy of this cluster writes its backups there, or the data folders were moved: set another "
    "backup.uri, or, if the other one is gone for good, run `timetier backup --take-over`"
)


def families_in(target: Target) -> Families:
    """Blocks, and raises Unavailable."""
    return Families(target, complete_backups(target, leave_out_damaged=True))


async def require_folder(view: View, transport: Transport, target: Target) -> None:
    """Raise Rejected if the cluster is a drill of the one whose backups are there, or was replaced. Or Unavailable."""
    tag, role = cluster_tag(view.routing.topology.cluster_id), await drive(role_of(view), transport)
    families = (await asyncio.to_thread(families_in, target)).add(tag, role)
    if why := families.refusal(tag):
        raise Rejected(why)
    if not role.claim:  # else the next erasure of an original that still runs would look like a mark
        await asyncio.to_thread(write_role_files, target, tag, (), families.claim_of(tag))


def require_known(target: Target, cluster_id: str) -> None:
    """Do `require_folder` for a cluster that has lost its role. Without a trace there, it may be a drill. Blocks."""
    tag, families = cluster_tag(cluster_id), families_in(target)
    if families.backups and (tag not in families.origins or families.refusal(tag)):
        raise Rejected(f"the backups in {target.uri} are continued by another cluster, or may be: pass another folder")


async def claim_folder(view: View, transport: Transport, target: Target, *, take_over: bool = False) -> None:
    """Become or stay the writer of this cluster's backups. Raises Rejected if another one is; Unavailable."""
    token, cluster_id = await own_token(view, transport), view.routing.topology.cluster_id
    if (found := await asyncio.to_thread(writer_of, target, cluster_id)) != token:
        if found and not take_over:
            raise Rejected(ANOTHER_WRITES)
        await asyncio.to_thread(target.write, _file_of(cluster_id), [token])


async def is_claimed_by_another(view: View, transport: Transport, target: Target) -> bool:
    """Return whether another copy of the cluster is the writer. Raises Unavailable."""
    found = await asyncio.to_thread(writer_of, target, view.routing.topology.cluster_id)
    return bool(found) and found != await own_token(view, transport)


async def own_token(view: View, transport: Transport) -> bytes:
    """Return what tells this cluster from its copies. Raises Unavailable."""
    return (await drive(folders_token(view, SinkSettings()), transport)).encode()


def writer_of(target: Target, cluster_id: str) -> bytes:
    """Return the `own_token` of the writer, b"" if there is none. Blocks."""
    file = _file_of(cluster_id)
    with suppress(Corrupt):  # a lifecycle rule has archived or removed it
        return b"".join(target.raw_pieces(file)) if target.size(file) else b""  # empty after a kill
    return b""


def _file_of(cluster_id: str) -> str:
    return WRITER_PREFIX + cluster_tag(cluster_id)
