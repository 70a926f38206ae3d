"""The files of the Router's state: `router/state.json`, which has a checksum, and the static map beside it.

The state holds the cluster's secret, so only the file's owner may read it.
"""

from __future__ import annotations

import contextlib
import zlib
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Protocol

import msgspec

from ....base.support.durable_file import write_durably
from ....errors import Corrupt
from ....infra.folders.folder_identity import Refused, how_to_mend
from ....model.config.model import Config
from ....model.config.placement import NodePlace
from ....model.placement.address import Address
from ....model.placement.cold_placement import ColdPlacement
from ....model.placement.cold_rebalancing import ColdRebalancing
from ....model.placement.rebalancing import Rebalancing
from ....model.placement.static_map import load_map
from ....model.placement.static_map.map import StaticMap
from ....model.placement.topology import FIRST_FORMAT, FORMAT, Restoring
from ....version import FIRST_CLUSTER_VERSION, why_too_old
from .changes import Changes
from .table_policies import PolicyOverride

MAP_FILE = "static.map"


Ballot = tuple[int, int]


class StateCopy(Protocol):
    """An encoded state that other machines keep for a cluster; see `actors/router/register.py`."""

    @property
    def ballot(self) -> Ballot: ...

    @property
    def value(self) -> bytes: ...


class Damaged(Refused):
    """A file of the Router's folder is damaged or missing, and can be replaced by a copy."""


class StoredState(msgspec.Struct):
    """The content of the state file, and of each copy on another machine."""

    cluster_id: str
    namespace: str
    config: str
    secret: str
    map_checksum: str
    epoch: int = 1
    addresses: dict[str, Address] = {}
    folders: dict[str, str] = {}
    # Each entry is a `SinkRun`. With that type, msgspec would drop the fields that another release has reported.
    runs: list[dict[str, Any]] = []
    scheduled_at: float | None = None
    places: dict[str, NodePlace] = {}
    cache_nodes: int | None = None  # per group, as set by load or `timetier scale`; None: as configured
    restoring: Restoring | None = None
    ray_session: str = ""  # the Ray session in which `secret` and `addresses` are valid
    storage_groups: int | None = None  # as set by `timetier scale`; None: as configured
    # the latest rebalancing of storage groups
    rebalancing: Rebalancing | None = msgspec.field(default=None, name="growth")
    former: Rebalancing | None = None  # the previous rebalancing, kept until `rebalancing` is under way
    cold_groups: int | None = None  # as set by `timetier scale`; None: as configured
    # the latest rebalancing of cold groups
    cold_rebalancing: ColdRebalancing | None = msgspec.field(default=None, name="cold_growth")
    format: int = FIRST_FORMAT
    tables: dict[str, PolicyOverride] = {}  # policies that replace the configured ones
    ballot: Ballot = (0, 0)  # of the last copy that this state includes
    changes: Changes = Changes()
    cold_placements: tuple[ColdPlacement, ...] = ()  # see `Topology`; only a new cluster takes them from `config`
    gateways: int | None = None  # per zone, as set by `timetier scale`; None: as configured
    cluster_version: int = FIRST_CLUSTER_VERSION
    began_without_chunks: bool = False  # see `Topology`
    version_bases: dict[str, int] = {}  # see `Topology`


class _File(msgspec.Struct):
    crc: int
    state: msgspec.Raw


def state_path(data_dir: Path) -> Path:
    return data_dir / "router" / "state.json"


def write_state(path: Path, state: bytes) -> None:
    """Replace the state file durably with an encoded `StoredState`. Raises OSError."""
    write_durably(path, msgspec.json.encode(_File(zlib.crc32(state), msgspec.Raw(state))))


def read_state(path: Path) -> StoredState:
    """Read the state file. Raises Damaged, and Refused if the file needs a newer release."""
    remedy = "restore it from a copy: without it the cluster can't verify that the data belongs to it"
    try:
        file = msgspec.json.decode(path.read_bytes(), type=_File)
        if zlib.crc32(file.state) != file.crc:
            raise Damaged(f"{path} is damaged (its checksum does not match): {remedy}")
        state = msgspec.json.decode(file.state, type=StoredState)
    except msgspec.MsgspecError as error:
        raise Damaged(f"{path} is damaged ({error}): {remedy}") from None
    return _check_format(state, str(path))


def decode(value: bytes) -> StoredState:
    """Decode a state without checking its format."""
    return msgspec.json.decode(value, type=StoredState)


def cluster_of(copy: StateCopy) -> str:
    """Return the id of the cluster that a copy belongs to."""
    return decode(copy.value).cluster_id


def from_copy(copy: StateCopy, data_dir: Path, namespace: str) -> StoredState:
    """Return the state in a copy, for use in this data folder. Raises Refused."""
    state = _check_format(decode(copy.value), "the copy of the Router's state")
    state.ballot = copy.ballot
    return in_folder(state, data_dir, namespace)


def in_folder(state: StoredState, data_dir: Path, namespace: str) -> StoredState:
    """Return the state with the current path of its folder, which may have been moved. Raises Refused."""
    if state.namespace != namespace:
        raise Refused(
            f"{data_dir} belongs to the cluster of namespace {state.namespace!r}, not {namespace!r}: "
            "use a separate data folder for each cluster"
        )
    state.config = Config.from_json(state.config).model_copy(update={"data_dir": data_dir.absolute()}).to_json()
    return state


def _check_format(state: StoredState, what: str) -> StoredState:
    if state.format > FORMAT:
        raise Refused(
            f"{what} has format {state.format}, but this program supports up to {FORMAT}: use a newer TimeTier"
        )
    if reason := why_too_old(state.cluster_version):
        raise Refused(f"{what}: {reason}")
    return state


def read_map(path: Path, checksum: str) -> StaticMap:
    """Read the map of buckets to groups that the cluster was created with. Raises Refused."""
    remedy = "restore it from a copy: it defines which group holds which data"
    try:
        found = StaticMap.from_bytes(path.read_bytes(), str(path))
    except FileNotFoundError:
        raise Damaged(f"{path} is missing: {remedy}") from None
    except Corrupt as error:
        raise Damaged(f"{error.message}; {remedy}") from None
    if found.checksum != checksum:
        remedy += f". {how_to_mend(path.parent)}"
        raise Damaged(f"{path} is not the map of this cluster ({found.checksum} instead of {checksum}): {remedy}")
    return found


def find_map(maps: Iterable[bytes], state: StoredState) -> StaticMap:
    """Return the state's static map, from `maps` or else as this release builds it. Raises Refused."""
    for encoded in maps:
        with contextlib.suppress(Corrupt):
            if (found := StaticMap.from_bytes(encoded, MAP_FILE)).checksum == state.map_checksum:
                return found
    if (found := load_map(Config.from_json(state.config).buckets)).checksum == state.map_checksum:
        return found
    raise Refused(f"no machine of this Ray has the static map of this cluster: restore router/{MAP_FILE} from a copy")
