"""The page of configuration keys, from the models. Those that `configs/local.yaml` marks are in `tuning.py`."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from types import NoneType, UnionType
from typing import Annotated, Any, Literal, Union, get_args, get_origin

from pydantic import BaseModel
from pydantic.fields import FieldInfo
from timetier.cluster.model.config.changes import _is_duration, written_duration
from timetier.cluster.model.config.fields import MAX_DURATION_S
from timetier.cluster.model.config.model import LOCAL_CONFIG, CacheRange, Config

from .markup import FOLDER, document, either, escaped, paragraph, sentence, span, table

PAGE = FOLDER / "configuration.md"

APPLIES = {
    "at once": "tables default_table backup prices dashboard cache.nodes sink.every sink.cron sink.time_zone "
    "client.timeout_s client.attempt_timeout_s",
    "next run": "sink",
    "new clients": "client",
    "node restart": "storage cache cold network erase_within",
    "gateway restart": "gateway",
    "new nodes": "zones",
    "scale": "storage.groups cold.groups cold.url",
    "down and up": "data_dir zones.label zones.host_label",
    "never": "namespace buckets storage.replicas cold.replicas cold.disks",
}
"""When a change of each key or section takes effect. The entry of a key overrides that of its section."""

SCHEDULE = ("every", "cron", "time_zone")
"""Keys of `backup` that are shown only under `sink`."""

_TYPES = {int: "integer", float: "number", bool: "boolean", str: "string", Path: "path", NoneType: "`null`"}
_INTRODUCTION = """\
# Configuration

<!-- Written from cluster/model/config/ by `python -m tests.reference`. Edit the models, not this page. -->

The configuration file is YAML, and needs only the keys that you change. [Deployment](../guide/deployment.md) shows how
to write one.

```yaml
cache:
  budget_mb: 1024
tables:
  chats: {cold_after: 7d, retention: 365d}
default_table: {}   # allow other tables too, with the default policy
```

- An unknown key is an error.
- A duration is a number with a unit, such as `90s`, `15m`, `36h`, `30d` or `4y`, or a plain number of seconds. A year
  has 365 days, but a [retention](life-of-an-item.md#retention) goes by the calendar. The longest duration is `250y`.
- A new `retention` or `idle_after` takes neither a plain number nor `m`, which means minutes: write `180d` or `360s`.
- Sizes are in MiB, unless a key says otherwise.
- A range such as "1 to 64" means an integer. A key also takes `null` if its description says what that means.
- A relative path starts at the folder of the configuration file.

Without `--config`, a new cluster uses [local.yaml](../../configs/local.yaml). That file has the defaults below, but
also sets `default_table`, and lists the table `commits` for the sample data.

## When a change applies

`timetier restart --config FILE` applies a file to a running cluster, by a
[rolling restart](running.md#rolling-restarts). Each section below says when its keys apply:

| applies | the new value takes effect |
|---|---|
| at once | before the first node restarts |
| next run | with the next run of the sink |
| new clients | in each client that connects afterwards |
| node restart, gateway restart | in each one, when the command restarts it |
| new nodes | when nodes are added. Existing nodes stay in their zones |
| scale | only through [`timetier scale`](commands.md#timetier-scale) |
| down and up | only after `timetier down` and `up --config FILE`, as does turning TLS between nodes on or off |
| never | only in a new cluster. But `cold.disks` may change while all cold groups are in an object store |

The command refuses a change of the last three kinds before it restarts anything. It also refuses another
`timestamp_unit` for a table that has data."""
_NOTES = {
    "tables": "By default no table is listed. Each table has the keys below, as in `tables: {chats: {retention: 1y}}`."
    " It takes none from `default_table`: if that has a `retention`, a new or edited section must name its own, or"
    " `null`. Without `cold_after`, items with a retention of 30 days or less sink after half of it.",
    "default_table": "The default is `null`. Its keys are those of [`tables`](#tables).",
    "zones": "The default is `null`.",
    "backup": "`every`, `cron` and `time_zone` are as in [`sink`](#sink), with the same defaults.",
    "prices": "The defaults for objects are those of S3 Standard in us-east-1, where DELETEs are free. Set "
    "`object_read_gb` if the nodes are outside the object store's region.",
}


def page() -> str:
    """Return the text of the page."""
    top = {name: field for name, field in Config.model_fields.items() if name not in sections()}
    parts = [_INTRODUCTION, "## Top-level keys", paragraph(f"Changes apply: {_times('', top)}."), key_table(top)]
    for section, model in sections().items():
        parts += [f"## {section}", paragraph(f"{_meaning(Config.model_fields[section])} {_NOTES.get(section, '')}")]
        if section == "default_table":
            continue
        fields = model.model_fields
        exceptions = _times(f"{section}.", [name for name in fields if _when(f"{section}.{name}") != _when(section)])
        parts.append(paragraph(f"Changes apply: *{_when(section)}*{exceptions and f', but {exceptions}'}."))
        advanced = advanced_keys(section)
        elsewhere = {*advanced, *(SCHEDULE if section == "backup" else ())}
        parts.append(key_table({name: field for name, field in fields.items() if name not in elsewhere}))
        if advanced:
            parts.append(f"[Rarely needed keys](../internals/tuning.md#{section})")
    return document(parts)


def sections() -> dict[str, type[BaseModel]]:
    """Return the model of each section by its name."""
    return {name: model for name, field in Config.model_fields.items() if (model := _section(field))}


def _section(field: FieldInfo) -> type[BaseModel] | None:
    kinds = (field.annotation, *get_args(field.annotation))
    return next((kind for kind in kinds if isinstance(kind, type) and issubclass(kind, BaseModel)), None)


def advanced_keys(section: str) -> list[str]:
    """Return the keys of a section that are for tuning."""
    if section == "prices":  # they change nothing but the figures of a report
        return list(sections()[section].model_fields)
    (lines,) = re.findall(rf"^{section}:.*\n((?: .*\n)*)", LOCAL_CONFIG.read_text(), re.MULTILINE)
    return re.findall(r"^  (\w+):", lines.partition("# advanced")[2], re.MULTILINE)


def key_table(fields: dict[str, FieldInfo]) -> str:
    """Return the table of some keys."""
    rows = [(f"`{name}`", _values(field), _default(field), _meaning(field)) for name, field in fields.items()]
    return table(["key", "values", "default", "meaning"], rows)


def _values(field: FieldInfo) -> str:
    values = _type(field.annotation, field.metadata)
    return values.removesuffix(" or `null`") if "`null` = " in _meaning(field) else values


def _times(prefix: str, names: Iterable[str]) -> str:
    by_time: dict[str, list[str]] = {}
    for name in names:
        by_time.setdefault(_when(prefix + name), []).append(f"`{name}`")
    return "; ".join(f"*{when}* for {', '.join(keys)}" for when, keys in by_time.items())


def _when(key: str) -> str:
    times = {name: when for when, names in APPLIES.items() for name in names.split()}
    return times.get(key) or times[key.partition(".")[0]]


def _meaning(field: FieldInfo) -> str:
    assert field.description
    return sentence(re.sub(r"\b(null|true|false|0|0\.0\.0\.0) = ", r"`\1` = ", escaped(field.description)))


def _default(field: FieldInfo) -> str:
    if field.is_required():
        return "required"
    value = field.get_default(call_default_factory=True)
    if value is not None and any(map(_is_duration, (field.annotation, *field.metadata))):
        value = written_duration(value)
    return f"`{value if isinstance(value, str | Path) else json.dumps(value).removesuffix('.0')}`"


def _type(kind: Any, constraints: Sequence[Any]) -> str:
    origin, arguments = get_origin(kind), get_args(kind)
    if origin is Annotated:
        return _type(arguments[0], [*arguments[1:], *constraints])
    if origin in (Union, UnionType):
        return either(_type(one, constraints) for one in arguments)
    if origin is Literal:
        return either(f"`{one}`" for one in arguments)
    if origin in (list, tuple):
        return f"list of {_type(arguments[0], ())}s"
    if kind is CacheRange:
        return "`{min, max}`"
    return _number(kind, constraints) if kind in (int, float) else _TYPES[kind]


def _number(kind: type, constraints: Sequence[Any]) -> str:
    low = max([*_bounds(constraints, "ge"), *_bounds(constraints, "gt")], default=None)
    high = min(_bounds(constraints, "le"), default=None)
    above = low is not None and low in _bounds(constraints, "gt")
    if any(map(_is_duration, constraints)):
        limits = [f"{'above' if above else 'at least'} {written_duration(low or 0)}"] if low or above else []
        limits += [f"at most {written_duration(high)}"] if high and high < MAX_DURATION_S else []
        return ", ".join(limits) or "duration"
    if kind is int and low is not None and high is not None and not above:
        return span(low, high)
    bounds = span(low, high, above=above)
    return f"{_TYPES[kind]} ({bounds})" if bounds else _TYPES[kind]


def _bounds(constraints: Sequence[Any], name: str) -> Iterator[float]:
    for constraint in constraints:
        if isinstance(constraint, FieldInfo):
            yield from _bounds(constraint.metadata, name)
        elif getattr(constraint, name, None) is not None:
            yield getattr(constraint, name)
