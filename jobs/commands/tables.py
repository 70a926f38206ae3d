"""Commands that show the tables of a cluster, change their policies while it runs, and drop them."""

from __future__ import annotations

import sys
from collections.abc import Callable, Container
from typing import TYPE_CHECKING, Any, NamedTuple

import click
from click.core import ParameterSource

from ...cluster.base.support import formatting
from ...cluster.model.keys import table_bytes
from .common import ClusterOptions, cluster_options, note, progress, show, table_of, with_store

if TYPE_CHECKING:
    from ...cluster.access.catalog.expiry_counts import ItemsOlderThan
    from ...cluster.access.catalog.table_drop import DroppedTable
    from ...cluster.access.catalog.table_listing import TableFacts, TableSize
    from ...cluster.api.connection.cluster_store import ClusterStore


Policy = dict[str, Any]
"""A table's policy as in the configuration, durations in seconds."""

_FIELDS = (
    *("timestamp_unit", "timestamps", "cold_after", "window", "retention"),
    *("keep_last", "idle_after", "max_ahead", "max_behind"),
)
_NEVER = "never"
_ALL = "all"
_ANY = "any"
_NO_LIMIT = {"retention": _NEVER, "keep_last": _ALL, "idle_after": _NEVER, "max_ahead": _ANY, "max_behind": _ANY}


@click.group(invoke_without_command=True)
@cluster_options
@click.pass_context
def tables(context: click.Context, cluster: ClusterOptions) -> None:
    """List tables, change their policies, or drop one.

    Without a command it shows all tables with their policies and sizes; `~` marks an estimate. The column `policy from`
    is `configuration` (the section `tables` of the file), `default_table`, or `set` (by `timetier tables set`).
    """
    if context.invoked_subcommand is not None:
        given = [name for name in context.params if context.get_parameter_source(name) == ParameterSource.COMMANDLINE]
        if given:
            raise click.UsageError(f"write the options after {context.invoked_subcommand!r}")
        return
    cluster.reach()

    found, were_set = with_store(cluster.namespace, _all_tables)
    headings = ["table", "owners", "items", "bytes", *(field.replace("_", " ") for field in _FIELDS), "policy from"]
    text = table_of(headings, [_row(one, were_set) for one in found]) if found else "there is no table yet"
    show({"tables": [_fields(one, were_set) for one in found]}, text, as_json=cluster.as_json)


@tables.command("set")
@click.argument("name")
@click.option(
    "--retention",
    metavar="AGE",
    help="Age at which items expire, such as 90d or 4y; `never` to keep everything. "
    "Without --cold-after, a cold_after that is not shorter becomes half of it.",
)
@click.option("--cold-after", metavar="AGE", help="Age at which items move to the cold tier, such as 30d.")
@click.option("--window", metavar="DURATION", help="Span of event time that a cold block covers, such as 30d.")
@click.option("--keep-last", metavar="N", help="Keep only the newest N items of each timeline; `all` for no limit.")
@click.option(
    "--idle-after",
    metavar="DURATION",
    help="Time without a write after which a timeline is deleted, such as 180d; or `never`.",
)
@click.option("--max-ahead", metavar="DURATION", help="Refuse items further in the future, such as 5m; or `any`.")
@click.option("--max-behind", metavar="DURATION", help="Refuse items further in the past, such as 7d; or `any`.")
@click.option("--timestamp-unit", metavar="UNIT", help="s, ms, us or ns; only for a table without any data.")
@click.option(
    "--correct-unit", is_flag=True, help="With --timestamp-unit: the stored timestamps were always in that unit."
)
@click.option(
    "--timestamps",
    type=click.Choice(["times", "numbers"]),
    help="Pass `numbers` if the timestamps are sequence numbers or Snowflake ids: the table then accepts all.",
)
@click.option("--as-configured", is_flag=True, help="Return to the policy of the configuration file.")
@click.option("--yes", is_flag=True, help="Don't ask for confirmation.")
@cluster_options
def set_command(
    name: str,
    retention: str | None,
    cold_after: str | None,
    window: str | None,
    keep_last: str | None,
    idle_after: str | None,
    max_ahead: str | None,
    max_behind: str | None,
    timestamp_unit: str | None,
    correct_unit: bool,
    timestamps: str | None,
    as_configured: bool,
    yes: bool,
    cluster: ClusterOptions,
) -> None:
    """Change the policy of a table while the cluster runs.

    NAME may also be a new table, before its first write. The policy overrides the configuration file, also across
    restarts, until the table's section there is edited. If items would expire or be deleted, the command first shows
    how many, and asks.
    """
    given = {"retention": retention, "cold_after": cold_after, "window": window, "timestamp_unit": timestamp_unit}
    given["timestamps"] = timestamps
    changes: dict[str, Any] = {field: value for field, value in given.items() if value is not None}
    if keep_last is not None:
        if keep_last != _ALL and not keep_last.isdecimal():
            raise click.UsageError(f"--keep-last={keep_last!r}: pass a number of items, or {_ALL!r}")
        changes["keep_last"] = None if keep_last == _ALL else int(keep_last)
    for field, text in (("idle_after", idle_after), ("max_ahead", max_ahead), ("max_behind", max_behind)):
        if text is not None:
            changes[field] = None if text == _NO_LIMIT[field] else text
    if bool(changes) == as_configured:
        options = "--retention, --cold-after, --window, --keep-last, --idle-after, --max-ahead, --max-behind"
        raise click.UsageError(f"pass {options}, --timestamps or --timestamp-unit, or only --as-configured")
    if correct_unit and timestamp_unit is None:
        raise click.UsageError("--correct-unit needs --timestamp-unit")
    if retention == _NEVER:
        changes["retention"] = None
    from ...cluster.operations.router.state.new_policies import check_changes

    check_changes(changes)
    cluster.reach()

    wanted = None if as_configured else changes
    plan = with_store(cluster.namespace, lambda store: _plan_change(store, name, wanted, correct_unit=correct_unit))
    warnings = [f"table {name} is new: did you mean {' or '.join(plan.similar)}?"] if plan.similar else []
    warnings += [_expiring_text(plan)] if plan.expiring else []
    warnings += [_too_long_text(plan)] if plan.too_long else []
    warnings += [_idle_text(plan)] if plan.idle else []
    if warnings and not yes:
        if cluster.as_json:
            what = "items would expire" if plan.expiring else warnings[0]
            raise click.UsageError(f"{what}: --json requires --yes")
        note("\n".join(warnings))
        click.confirm("change the policy?", abort=True, err=True)
    with_store(
        cluster.namespace,
        lambda store: store.change_policy(name, wanted, is_empty=plan.is_empty, corrects_unit=correct_unit),
    )
    found = {"table": name, "before": plan.before, "after": plan.after}
    show(found, f"table {name}: {_differences_text(plan)}", as_json=cluster.as_json)


@tables.command("drop")
@click.argument("name")
@click.option("--yes", is_flag=True, help="Don't ask for confirmation.")
@cluster_options
def drop_command(name: str, yes: bool, cluster: ClusterOptions) -> None:
    """Delete a table with all its items.

    It shows the table's size, asks, and deletes the items in all tiers, its consumer groups, and any policy that was
    set. Stop writers first: what they write meanwhile may remain. If interrupted, run it again. The next runs of the
    sink remove the cold files.
    """
    if not yes and (cluster.as_json or not sys.stdin.isatty()):
        why = "--json" if cluster.as_json else "without a terminal to ask on, it"
        raise click.UsageError(f"this would delete table {name!r} for ever: {why} requires --yes")
    cluster.reach()

    if not yes:
        table_bytes(name)
        size = with_store(cluster.namespace, lambda store: _plan_drop(store, name))
        about = "" if size.exact else "about "
        note(
            f"table {name} has {about}{sum(size.items):,} items of {size.owners:,} owners, "
            f"{formatting.size(sum(size.nbytes))}"
        )
        click.confirm("delete them for ever?", abort=True, err=True)
    with progress("dropping buckets") as advance:
        dropped, has_policy = with_store(cluster.namespace, lambda store: _drop_table(store, name, advance))
    verb = "was" if dropped.timelines == 1 else "were"
    lines = [f"table {name} is dropped: {formatting.count(dropped.timelines, 'timeline')} {verb} deleted"]
    if has_policy:
        lines.append("it stays in the list, empty, as long as it has a policy of its own: see `timetier tables`")
    if dropped.expired_before is not None:
        lines.append(f"until the next sink run, the name refuses items with a timestamp below {dropped.expired_before}")
    show({"table": name, **dropped._asdict(), "has_policy": has_policy}, "\n".join(lines), as_json=cluster.as_json)


# ---------------------------------------------------------------- work


class PolicyEdit(NamedTuple):
    """What a change of a policy would do. `is_empty`: nothing was ever written to the table.

    `similar`: names of other tables that may be meant, if this one is new.
    `expiring`: what would expire with the next run of the sink, by age: the total first, then the parts older than
    greater ages. `too_long`: about how many owners would lose their oldest items to `keep_last` with that run.
    `at_us`: when that run begins, None if unknown. `idle`: about how many timelines `idle_after` would delete now.
    """

    before: Policy | None
    after: Policy | None
    is_empty: bool
    similar: list[str]
    expiring: list[ItemsOlderThan]
    at_us: int | None
    too_long: int = 0
    idle: int = 0


async def _all_tables(store: ClusterStore) -> tuple[list[TableFacts], dict[str, Policy]]:
    """Return the tables, and the policies that were set. Raises Unavailable."""
    return await store.tables(), await store.router_call("set_tables")


async def _plan_change(store: ClusterStore, name: str, changes: Policy | None, *, correct_unit: bool) -> PolicyEdit:
    """Return what a change would do. `changes`: None to follow the configuration again. Raises InvalidRequest."""
    from ...cluster.access.catalog.expiry_counts import count_expiring
    from ...cluster.access.catalog.new_tables import similar_names
    from ...cluster.access.catalog.table_listing import written_tables
    from ...cluster.infra.scripting.drive import drive
    from ...cluster.model.config.tables import TableConfig
    from ...cluster.operations.router.state.table_policies import stricter_limits

    written = await drive(written_tables(store.view, with_emptied=True), store.transport)
    is_empty, configured = name not in written, store.view.routing.topology.tables
    similar = similar_names(name, {*written, *configured}) if is_empty and name not in configured else []
    before, after = await store.router_call("plan_table", name, changes, is_empty or correct_unit)
    if is_empty or after is None:
        return PolicyEdit(before, after, is_empty, similar, [], None)
    limits = stricter_limits(None if before is None else TableConfig(**before), TableConfig(**after))
    counts = count_expiring(store.view, name, after["timestamp_unit"], limits)
    expiring, too_long, idle = await drive(counts, store.transport)
    at_us = (await store.sink_outlook()).next_at_us if expiring or too_long or idle else None
    return PolicyEdit(before, after, is_empty, similar, expiring, at_us, too_long, idle)


async def _plan_drop(store: ClusterStore, name: str) -> TableSize:
    """Return about how much a drop would delete. Raises InvalidRequest if there is no such table."""
    from ...cluster.access.catalog.table_drop import require_table
    from ...cluster.access.catalog.table_listing import table_size
    from ...cluster.infra.scripting.drive import drive

    await drive(require_table(store.view, name), store.transport)
    return await drive(table_size(store.view, name), store.transport)


async def _drop_table(
    store: ClusterStore, name: str, progress: Callable[[int, int], None]
) -> tuple[DroppedTable, bool]:
    """Drop a table. Return also whether it still has a policy of its own."""
    dropped = await store.drop_table(name, progress=progress)
    return dropped, name in store.view.routing.topology.tables


# ---------------------------------------------------------------- output


def _source(facts: TableFacts, were_set: Container[str]) -> str:
    if facts.policy is None:
        return "none: it does not sink"
    return "set" if facts.name in were_set else "configuration" if facts.configured else "default_table"


def _fields(facts: TableFacts, were_set: Container[str]) -> dict[str, Any]:
    from ...cluster.model.config.tables import policy_fields

    return {
        "name": facts.name,
        "policy": None if facts.policy is None else policy_fields(facts.policy),
        "policy_from": _source(facts, were_set),
        "owners": facts.owners,
        "items": facts.items,
        "bytes": facts.nbytes,
        "exact": facts.exact,
    }


def _row(facts: TableFacts, were_set: Container[str]) -> list[str]:
    from ...cluster.model.config.tables import policy_fields

    policy = {} if facts.policy is None else policy_fields(facts.policy)
    about = "" if facts.exact else "~"
    return [
        facts.name,
        f"{about}{facts.owners:,}",
        f"{about}{facts.items:,}",
        about + formatting.size(facts.nbytes),
        *(_value_text(field, policy[field]) if policy else "" for field in _FIELDS),
        _source(facts, were_set),
    ]


def _value_text(field: str, value: Any) -> str:
    if value is None:
        return _NO_LIMIT.get(field, "none")
    if field == "keep_last":
        return f"{value:,}"
    return value if isinstance(value, str) else formatting.duration(value)


def _differences_text(plan: PolicyEdit) -> str:
    if plan.after is None:
        return "it is not configured, so it can't be used any more"
    omitted = {"timestamps": "times"}  # a policy lacks this key while it has its default
    before = omitted | plan.before if plan.before else {}
    parts = [
        f"{field} = {_value_text(field, value)}" + (f" (was {_value_text(field, before[field])})" if before else "")
        for field, value in (omitted | plan.after if before else plan.after).items()
        if not before or before[field] != value
    ]
    return ", ".join(parts) or "nothing changes"


def _too_long_text(plan: PolicyEdit) -> str:
    """Describe what `keep_last` would delete."""
    assert plan.after is not None, "only a policy has this limit"
    return (
        f"about {plan.too_long:,} owners have more than {plan.after['keep_last']:,} items: the older ones would be "
        f"deleted with the next run of the sink{_at(plan)}, for ever"
    )


def _idle_text(plan: PolicyEdit) -> str:
    """Describe what `idle_after` would delete."""
    assert plan.after is not None, "only a policy has this limit"
    return (
        f"about {plan.idle:,} timelines were not written for {formatting.duration(plan.after['idle_after'])}: "
        f"they would be deleted with the next run of the sink{_at(plan)}, for ever"
    )


def _at(plan: PolicyEdit) -> str:
    return "" if plan.at_us is None else f", at {formatting.instant(plan.at_us)}"


def _expiring_text(plan: PolicyEdit) -> str:
    rows = [
        [formatting.duration(older.age_s), f"{older.items:,}", formatting.size(older.nbytes)] for older in plan.expiring
    ]
    return (
        f"{_differences_text(plan)}\n"
        f"about {plan.expiring[0].items:,} items would expire with the next run of the sink{_at(plan)}, for ever:\n"
        f"{table_of(['older than', 'items', 'bytes'], rows)}"
    )
