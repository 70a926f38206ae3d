"""Configuration: one YAML file describes a cluster, and no part of it is silently ignored.

Every field has a default (that of the embedded cluster, `configs/local.yaml`), a description and bounds. An invalid
file raises one `ConfigError` that lists what is wrong: file, line, field, value, and what to write instead.

Durations are `90s`, `15m`, `36h`, `30d` or `4y` (a year has 365 days), or plain numbers of seconds; sizes are in
MiB. Relative paths start at the folder of the configuration file.
"""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Any, Literal

from pydantic import Field, StrictFloat, StrictInt, ValidationError, field_validator, model_validator

from ...errors import ConfigError
from ...version import CLUSTER_VERSION
from ..placement.address import Address
from ..placement.cold_placement import ColdPlacement
from ..placement.topology import FIRST_FORMAT, FORMAT, TablePolicy, Topology
from . import defaults
from .backups import BackupConfig
from .cold_tier import ColdConfig, SinkConfig
from .connections import ClientConfig, DashboardConfig, NetworkConfig, ZonesConfig
from .fields import Duration, FullPath, Section
from .gateway import GatewayConfig
from .hot_tiers import CacheConfig, CacheRange, StorageConfig
from .tables import TableConfig, check_table_name
from .yaml_file import ConfigDocument, describe_errors, read_document

__all__ = [
    "LOCAL_CONFIG",
    "BackupConfig",
    "CacheConfig",
    "CacheRange",
    "ClientConfig",
    "ColdConfig",
    "Config",
    "DashboardConfig",
    "GatewayConfig",
    "NetworkConfig",
    "PricesConfig",
    "SinkConfig",
    "StorageConfig",
    "TableConfig",
    "ZonesConfig",
    "load_config",
    "table_policies",
]

LOCAL_CONFIG = Path(__file__).parents[3] / "configs" / "local.yaml"
BUCKETS_PER_GROUP = 50  # with fewer, the shares of two groups differ by more than 2 %

Price = Annotated[StrictFloat, Field(ge=0, le=1_000_000, allow_inf_nan=False)]


class PricesConfig(Section):
    """Monthly prices of a GB (10^9 bytes) in each tier, and of requests, used only by `timetier tiers`.

    The defaults for memory and disks are examples in typical proportions. Those for an object store are the list prices
    of S3 Standard in us-east-1, where removals are free.
    """

    memory_gb_month: Price = Field(default=3.0, description="price per GB-month of memory")
    storage_gb_month: Price = Field(default=0.1, description="price per GB-month of SSD, per copy")
    cold_gb_month: Price = Field(default=0.02, description="price per GB-month of cheap disk, per copy")
    object_gb_month: Price = Field(default=0.023, description="price per GB-month in an object store")
    object_million_gets: Price = Field(default=0.4, description="price of a million GETs")
    object_million_puts: Price = Field(default=5.0, description="price of a million PUTs or LISTs")
    object_read_gb: Price = Field(default=0.0, description="price per GB read from an object store")
    currency: str = Field(default="USD", min_length=1, max_length=16, description="currency of the prices, as text")


class Config(Section):
    """The whole configuration of a cluster."""

    namespace: str = Field(
        default="timetier",
        pattern=r"^[A-Za-z0-9][A-Za-z0-9_.-]{0,63}$",
        description="Ray namespace of the actors: 1 to 64 letters, digits, '_', '.', '-', starting with a letter "
        "or digit; each cluster in one Ray needs its own",
    )
    data_dir: FullPath = Field(
        default=Path("~/.timetier"),
        description="folder for everything that must survive a restart; ~ is the home folder",
    )
    buckets: StrictInt = Field(
        default=1_024,
        ge=64,
        le=131_072,
        description="units of placement: a power of two, fixed at creation; allows buckets/50 groups",
    )
    erase_within: Duration = Field(
        default=defaults.ERASE_WITHIN_S,
        ge=1,
        description="time after which deleted, replaced and expired values are in no file of the cluster",
    )
    storage: StorageConfig = Field(default=StorageConfig(), description="the storage tier")
    cache: CacheConfig = Field(default=CacheConfig(), description="the memory tier")
    cold: ColdConfig = Field(default=ColdConfig(), description="the cold tier")
    sink: SinkConfig = Field(default=SinkConfig(), description="the job that moves old items to the cold tier")
    backup: BackupConfig = Field(default=BackupConfig(), description="scheduled backups")
    client: ClientConfig = Field(
        default=ClientConfig(), description="time-outs of the client, and limits for merging calls"
    )
    zones: ZonesConfig | None = Field(
        default=None,
        description="placement of nodes in zones; null = all nodes are on one machine, Ray's head",
    )
    network: NetworkConfig = Field(default=NetworkConfig(), description="addresses and certificates of the nodes")
    dashboard: DashboardConfig = Field(default=DashboardConfig(), description="address of the dashboard")
    gateway: GatewayConfig = Field(default=GatewayConfig(), description="the HTTP gateways")
    prices: PricesConfig = Field(default=PricesConfig(), description="prices of each tier, for `timetier tiers`")
    tables: dict[str, TableConfig] = Field(
        default_factory=dict,
        max_length=10_000,
        description="policy of each table by its name: 1 to 64 of [A-Za-z0-9_.-], not starting with '_'",
    )
    default_table: TableConfig | None = Field(
        default=None, description="policy of tables that are not listed; null = only listed tables exist"
    )

    @field_validator("buckets")
    @classmethod
    def _power_of_two(cls, buckets: int) -> int:
        if buckets & (buckets - 1):
            below = 1 << (buckets.bit_length() - 1)
            raise ValueError(f"this is not a power of two: write {below} or {2 * below}")
        return buckets

    @field_validator("tables")
    @classmethod
    def _names_of_tables(cls, tables: dict[str, TableConfig]) -> dict[str, TableConfig]:
        for name in tables:
            check_table_name(name)
        return tables

    @model_validator(mode="after")
    def _groups_fit_buckets(self) -> Config:
        limit = max(1, self.buckets // BUCKETS_PER_GROUP)
        for tier, groups in (("storage", self.storage.groups), ("cold", self.cold.groups)):
            if groups > limit:
                needed = 1 << (groups * BUCKETS_PER_GROUP - 1).bit_length()
                more = f", or buckets = {needed} before the cluster is created" if needed <= 131_072 else ""
                raise ValueError(
                    f"{tier}.groups = {groups} is too many for buckets = {self.buckets} (at most buckets/50, so that "
                    f"the groups' shares are even): write {tier}.groups = {limit} or less{more}"
                )
        return self

    @model_validator(mode="after")
    def _zones_for_all_replicas(self) -> Config:
        if self.zones is None or self.zones.allow_shared_zones:
            return self
        count = len(self.zones.names)
        for tier, replicas in (("storage", self.storage.replicas), ("cold", self.cold.replicas)):
            if replicas > count:
                zones = "1 zone" if count == 1 else f"{count} zones"
                raise ValueError(
                    f"{tier}.replicas = {replicas}, but zones.names lists {zones}: replicas of "
                    f"one group would share a zone and be lost together: list at least {replicas} zones, or write "
                    "zones.allow_shared_zones = true"
                )
        return self

    def topology(
        self, *, cluster_id: str, namespace: str, epoch: int, addresses: dict[str, Address], secret: str
    ) -> Topology:
        """Create the topology of a cluster with this configuration. The arguments are what it does not contain."""
        tables, default_table = table_policies(self)
        prefix = self.cold.prefix
        return Topology(
            cluster_id=cluster_id,
            namespace=namespace,
            epoch=epoch,
            buckets=self.buckets,
            storage_groups=self.storage.groups,
            storage_replicas=self.storage.replicas,
            cold_groups=self.cold.groups,
            cold_replicas=self.cold.replicas,
            cold_disks=self.cold.disks,
            cache_nodes=self.cache.bounds.min,
            tables=tables,
            default_table=default_table,
            addresses=addresses,
            secret=secret,
            format=FIRST_FORMAT if prefix is None else FORMAT,
            cold_placements=() if prefix is None else (ColdPlacement(0, self.cold.groups, prefix),),
            cluster_version=CLUSTER_VERSION,
        )

    def replacing(self, kept: Config) -> Config:
        """Return this configuration as the successor of `kept`: an omitted schedule stays off if it was off.

        Raises ConfigError if it would end the backups by an omission: no alarm tells of backups that aren't configured.
        """
        if self.backup.omits_uri() and kept.backup.uri is not None:
            raise ConfigError(
                "the cluster takes scheduled backups, but the configuration has no backup.uri: write it (while the "
                "cluster runs, `timetier config show` prints it), or write `backup: {uri: null}` to end the backups"
            )
        if not self.sink.omits_schedule() or kept.sink.schedule() is not None:
            return self
        return self.model_copy(update={"sink": self.sink.model_copy(update={"every": None})})

    def to_json(self, *, as_given: bool = False) -> str:
        """Return the configuration as one JSON object, durations in seconds and paths absolute.

        `as_given`: a schedule or a `backup.uri` that was omitted stays so, for `replacing`.
        """
        omitted = {"sink": {"every"}} if self.sink.omits_schedule() else {}
        omitted |= {"backup": {"uri"}} if self.backup.omits_uri() else {}
        return self.model_dump_json(exclude=omitted if as_given else None)

    def for_nodes(self) -> str:
        """Return `to_json` without the sections that no node reads: their change restarts none."""
        return self.model_dump_json(exclude={"tables", "default_table", "backup", "gateway"})

    @classmethod
    def from_json(cls, text: str | bytes) -> Config:
        """Parse the output of `to_json`. Raises ConfigError."""
        return cls._parse(text, {}, "forbid")

    @classmethod
    def of_running_cluster(cls, text: str | bytes) -> Config:
        """Parse like `from_json`, for a node or a client.

        Only the Router's machine needs the time zones. Unknown keys are those of the next release, in whose cluster a
        client may work.
        """
        return cls._parse(text, {"skips_time_zone": True}, "ignore")

    @classmethod
    def _parse(cls, text: str | bytes, context: dict[str, bool], unknown_keys: Literal["forbid", "ignore"]) -> Config:
        try:
            return cls.model_validate_json(text, context=context | {"is_stored": True}, extra=unknown_keys)
        except ValidationError as error:
            raise ConfigError(describe_errors(ConfigDocument("kept configuration"), cls, error)) from None


def load_config(path: Path | None, *, data_dir: Path | None = None) -> Config:
    """Read the configuration from a YAML file; None = the embedded default that ships with the package.

    `data_dir` replaces the one of the file; a relative one starts at the working directory. Raises ConfigError.
    """
    document = read_document(LOCAL_CONFIG if path is None else Path(path))
    values: dict[str, Any] = dict(document.values)
    if data_dir is not None:
        values["data_dir"] = data_dir.expanduser().absolute()
    try:
        return Config.model_validate(values, context={"folder": document.folder})
    except ValidationError as error:
        raise ConfigError(describe_errors(document, Config, error)) from None


def table_policies(config: Config) -> tuple[dict[str, TablePolicy], TablePolicy | None]:
    """Return the policies of listed tables, and of all others, with durations in units of their timestamps."""
    listed = {name: table.policy() for name, table in config.tables.items()}
    return listed, None if config.default_table is None else config.default_table.policy()
