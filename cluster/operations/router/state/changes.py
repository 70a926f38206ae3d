"""What the Router records about changes of a running cluster: its configuration, and its secret. *Pure*.

The secret is rotated in three steps. `actors/control/rotation.py` takes each only when all nodes know the one before:

1. `ANNOUNCED`: nodes accept the new secret beside the old one.
2. `SWITCHED`: nodes and clients connect with the new one; the old one is still accepted.
3. `AT_REST`: nodes close the connections that were made with the old one, and accept it no more.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec
from msgspec.structs import replace

from ....infra.folders.folder_identity import Refused
from ....model.config.changes import without_needless_permissions
from ....model.config.model import ColdConfig, Config
from ....model.keys import digest_seed
from ....model.placement.cold_placement import ColdPlacement, name_of
from ....model.placement.topology import Topology
from ...backup.archive.redacted_uri import RedactedUri
from .table_policies import PolicyOverride

AT_REST, ANNOUNCED, SWITCHED = "", "announced", "switched"


class Changes(msgspec.Struct, frozen=True):
    """`former_config`: what `timetier restart --undo` returns to, as JSON; "" if there is none.

    `ended_tables`: the policies of `timetier tables set` that later configurations have replaced, for the undo.
    `rotation`: the last step that was taken. `other_secret`, `seed`: see `Topology`.
    """

    former_config: str = ""
    rotation: str = AT_REST
    other_secret: str = ""
    seed: int | None = None
    ended_tables: dict[str, PolicyOverride] = {}

    def publish(self, shape: Topology, config: Config) -> Topology:
        """Return a topology with what nodes and clients need to know of these changes."""
        return replace(shape, config=config.for_nodes(), other_secret=self.other_secret, seed=self.seed)

    def rotated(self, secret: str, new_secret: Callable[[], str]) -> tuple[Changes, str]:
        """Return the record and the secret after the next step of a rotation."""
        if self.rotation == AT_REST:
            seed = digest_seed(secret) if self.seed is None else self.seed
            return replace(self, rotation=ANNOUNCED, other_secret=new_secret(), seed=seed), secret
        if self.rotation == ANNOUNCED:
            return replace(self, rotation=SWITCHED, other_secret=secret), self.other_secret
        return replace(self, rotation=AT_REST, other_secret=""), secret


def successor(config: Config, kept: Config) -> Config:
    """Return `config` as the successor of `kept`, with the credentials that `timetier config show` has left out.

    Raises ConfigError; see `Config.replacing`.
    """
    config = without_needless_permissions(config.replacing(kept), kept)
    if kept.backup.uri is None or config.backup.uri != RedactedUri(kept.backup.uri).shown:
        return config
    return config.model_copy(update={"backup": config.backup.model_copy(update={"uri": kept.backup.uri})})


def configured_placements(shape: Topology, wanted: ColdConfig, known: ColdConfig) -> tuple[ColdPlacement, ...]:
    """Return `cold_placements` once `wanted` replaces `known`. Raises Refused.

    A configuration never moves blocks. After `timetier scale` has moved them, the configuration may name either the old
    store or the new store. If `cold.url` stays the same, the configuration may change the server's address.
    """
    if wanted.url != known.url and wanted.prefix != shape.goal_prefix:
        present = known.with_prefix(shape.goal_prefix)
        key = next(key for key in ("url", "endpoint", "region") if getattr(wanted, key) != getattr(present, key))
        raise Refused(
            f"the configuration has cold.{key}={getattr(wanted, key) or 'null'}, but this cluster has "
            f"{getattr(present, key) or 'null'}: write that value, and move the cold tier from "
            f"{name_of(shape.goal_prefix)} with `timetier scale --cold-url` or `--cold-disks` while the cluster runs"
        )
    if wanted.prefix == known.prefix:
        return shape.cold_placements
    return tuple(
        replace(one, prefix=wanted.prefix) if one.prefix is not None and one.prefix.url == wanted.url else one
        for one in shape.cold_placements
    )
