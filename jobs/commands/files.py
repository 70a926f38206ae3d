"""The command that lists the live cold blocks of a table, for other programs."""

from __future__ import annotations

import click

from ...cluster.base.support import formatting
from .common import ClusterOptions, cluster_options, note, results, show


@click.command()
@click.argument("table")
@click.option("--parts", is_flag=True, help="List the blocks with the parts of its large values instead.")
@cluster_options
def files(table: str, parts: bool, cluster: ClusterOptions) -> None:
    """List the live cold files and blocks, for other engines.

    Each line is a JSON object for one block of TABLE: the URL or path of its file, its offset, length and CRC, its rows
    and its window. What has not sunk is not in the blocks: newer items, and later changes of old ones. A listed file
    stays for sink.orphan_grace after the sink has replaced it; erasure may shorten that. The list is complete only if
    the exit status is 0. In the place of a large value a block has a head, which names its parts.
    """
    from ...cluster.access.datasets.listing import list_blocks
    from ...cluster.access.datasets.overlays import OverlaySettings, parts_of
    from ...cluster.api.client.table import access_to
    from ...cluster.infra.scripting.drive import drive
    from ...cluster.infra.transports.connection import host_id
    from ...cluster.model.keys import parts_table

    blocks = size = outdated = 0
    with cluster.open() as store:
        access = access_to(store.table(table).asynchronous)
        name = (parts_table(table) if parts else table).encode()
        for buckets in parts_of(access.view, OverlaySettings()):
            found = store.run(drive(list_blocks(access.view, name, buckets, host_id()), access.transport))
            lines = [formatting.json_line(block._asdict()) for block in found]
            if lines and cluster.as_json:  # in parts, since the list may not fit into memory
                click.echo((", " if blocks else '{"blocks": [').encode() + ", ".join(lines).encode(), results(), False)
            elif lines:
                show({}, "\n".join(lines), as_json=False)
            blocks += len(found)
            size += sum(block.length for block in found)
            outdated += sum(block.outdated for block in found)
    if cluster.as_json:
        show({}, "]}" if blocks else '{"blocks": []}', as_json=False)
    else:
        changed = f"; {outdated:,} may have rows that were replaced, deleted or have expired since" if outdated else ""
        note(f"{formatting.count(blocks, 'block')}, {formatting.size(size)}{changed}")
