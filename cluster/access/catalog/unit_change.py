"""Changes the unit of empty tables so that no write is stored in the former one.

Any one replica can have a write chosen, and judges it by its own topology. So all of them first pause the tables. Only
then is it certain whether these are empty, and the pause lasts until each replica has the new topology.
"""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable, Sequence

from ...errors import OutcomeUnknown, Rejected, Unavailable
from ...infra.folders.folder_identity import Refused
from ...infra.scripting.bucket_ownership import groups_in_use
from ...infra.scripting.drive import drive
from ...infra.scripting.effects import Script, Sleep, side_by_side
from ...infra.scripting.replicas import M, Query, Timeouts
from ...infra.scripting.view import View
from ...infra.transports.base import Transport
from ...model.keys import main_table
from ...model.messages import AskTables, Message, PauseTables, Tables, TablesPaused

PAUSE_S = 120.0  # how long the tables refuse writes if this process dies
_LEARN_S = 60.0
_POLL_S = 0.02
_TIMEOUTS = Timeouts(10.0, quiet_s=1.0)


async def change_units(
    view: View,
    transport: Transport,
    tables: Sequence[str],
    commit: Callable[[set[str]], Awaitable[int]],
    *,
    needs_all: bool = True,
) -> None:
    """Call `commit` while `tables` are paused; "" stands for all without a policy. Raises Unavailable.

    `commit`: is given tables that a replica has or is about to get data of, and returns the epoch of its change.
    `needs_all`: false leaves out the nodes that don't answer at first.
    """
    if not tables:
        await commit(set())
        return
    nodes = [node for group in range(groups_in_use(view)) for node in view.routing.storage_nodes(group)]
    pause, may_end = PauseTables(os.urandom(16), list(tables), PAUSE_S), True
    try:
        if not needs_all:
            nodes = list(await drive(_answering(nodes, pause), transport))
        written = await drive(_pause(nodes, pause), transport)
        try:
            epoch = await commit(written)
        except BaseException as error:
            may_end = isinstance(error, Rejected | Refused | Unavailable)  # else the unit may have changed
            raise
        may_end = False
        await drive(_until_known(view, nodes, pause, epoch), transport)
        may_end = True
    finally:
        if may_end:
            await drive(_answering(nodes, PauseTables(pause.name, [], 0.0)), transport)  # elsewhere it ends by itself


def _answering(nodes: list[str], pause: PauseTables) -> Script[dict[str, TablesPaused]]:
    answers, _ = yield from Query(pause, TablesPaused, _TIMEOUTS).ask_all(nodes)
    return answers


def _pause(nodes: list[str], pause: PauseTables) -> Script[set[str]]:
    """Return the tables that have data on any node. What was queued is asked for first: it may become data."""
    busy = {table for answer in (yield from _ask_all(nodes, pause, TablesPaused)) for table in answer.busy}
    only = [] if "" in pause.tables else [table.encode() for table in pause.tables]
    found = yield from side_by_side([_tables_of(node, only) for node in nodes])
    yield from _ask_all(nodes, pause, TablesPaused)  # renewed, since that may have taken long
    return busy.union(*found)


def _tables_of(node: str, only: list[bytes]) -> Script[set[str]]:
    names, bucket = set[bytes](), 0
    while bucket >= 0:
        (answer,) = yield from _ask_all([node], AskTables(bucket, only), Tables)
        names.update(answer.names, answer.emptied)
        bucket = answer.next_bucket
    return {main_table(name.decode()) for name in names}


def _until_known(view: View, nodes: list[str], pause: PauseTables, epoch: int) -> Script[None]:
    deadline = view.now() + _LEARN_S
    while True:
        answers = yield from _answering(nodes, pause)
        behind = [node for node in nodes if node not in answers or answers[node].epoch < epoch]
        if not behind:
            return
        if view.now() > deadline:
            raise OutcomeUnknown(
                f"the unit has changed, but {behind[0]} has not learned that, and may take writes in the former one: "
                "restart it"
            )
        yield Sleep(_POLL_S)


def _ask_all(nodes: list[str], message: Message, want: type[M]) -> Script[list[M]]:
    """Raises Unavailable unless all answer."""
    answers, reasons = yield from Query(message, want, _TIMEOUTS).ask_all(nodes)
    if reasons:
        node, reason = next(iter(reasons.items()))
        raise Unavailable(
            f"the unit was not changed, since {node} could go on taking writes in the former one ({reason}): "
            "try again when all storage nodes are up"
        )
    return list(answers.values())
