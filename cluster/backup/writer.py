"""Which of the clusters with one id writes backups to a folder.

A copy of a data folder has the cluster's id and `backup.uri`: its backups would become the latest, and its pruning
would remove the original's. So a file beside the backups has the `folders_token` of the first one that wrote there.
"""

from __future__ import annotations

import asyncio

from ..carriers.base import Carrier
from ..errors import Rejected
from ..scripting.drive import drive
from ..scripting.view import View
from ..sink.ownership import folders_token
from ..sink.settings import SinkSettings
from .format import WRITER_PREFIX
from .leases import cluster_tag
from .target import Target


async def claim_folder(view: View, carrier: Carrier, target: Target, *, take_over: bool = False) -> None:
    """Become or stay the writer of this cluster's backups. Raises Rejected if another one is; Unavailable."""
    token, file = await _own_token(view, carrier), _file_of(view)

    def claim() -> None:
        found = _token_in(target, file)
        if found == token:
            return
        if found and not take_over:
            raise Rejected(  # short enough for an alarm
                "another copy of this cluster writes its backups there, or the data folders were moved: set another "
                "backup.uri, or, if the other one is gone for good, run `timetier backup --take-over`"
            )
        target.write(file, [token])

    await asyncio.to_thread(claim)


async def is_claimed_by_another(view: View, carrier: Carrier, target: Target) -> bool:
    """Return whether another copy of the cluster is the writer. Raises Unavailable."""
    found = await asyncio.to_thread(_token_in, target, _file_of(view))
    return bool(found) and found != await _own_token(view, carrier)


async def _own_token(view: View, carrier: Carrier) -> bytes:
    return (await drive(folders_token(view, SinkSettings()), carrier)).encode()


def _file_of(view: View) -> str:
    return WRITER_PREFIX + cluster_tag(view.routing.topology.cluster_id)


def _token_in(target: Target, file: str) -> bytes:
    return b"".join(target.raw_pieces(file)) if target.size(file) else b""  # empty after a kill
