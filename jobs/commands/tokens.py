"""Commands that create, list, rotate and revoke the tokens of the HTTP gateway."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Any, TypeVar

import click

from ...cluster.base.support import formatting
from ...cluster.base.support.iso_times import iso_ns
from ...cluster.errors import InvalidRequest, Unavailable
from .common import ClusterOptions, bytes_text, cluster_options, note, run_async, show, table_of

if TYPE_CHECKING:
    from ...cluster.api.client.store import AsyncStore
    from ...cluster.api.http.gateway.rights import Rights

T = TypeVar("T")

_ANY = "any"
# A token for some owners is likely to be a customer's. A day is more than clocks differ, even in a wrong time zone.
_MAX_AHEAD_OF_SOME_OWNERS = "1d"

_without_ray_option = click.option(
    "--without-ray", is_flag=True, help="Don't try Ray first: ask the nodes that run in --data-dir."
)


@click.group()
def token() -> None:
    """Create, list, rotate or revoke tokens of the HTTP gateway."""


@token.command()
@click.argument("name")
@click.option(
    "--table", "tables", metavar="NAME", multiple=True, required=True, help="Repeat it for several; '*' for all."
)
@click.option("--owner", help="Only this owner.")
@click.option("--prefix", help="Only owners that begin with this. It must end with a separator, as in acme/.")
@click.option("--read", is_flag=True, help="May read, count and watch items.")
@click.option("--write", is_flag=True, help="May append, put and replace items.")
@click.option("--append", is_flag=True, help="May append items, but not put or replace any.")
@click.option("--delete", is_flag=True, help="May delete items and timelines; if it is for all owners, whole tables.")
@click.option("--list", is_flag=True, help="May list its tables and owners.")
@click.option("--consume", is_flag=True, help="May work in consumer groups; needs --read, and all owners.")
@click.option("--issue", is_flag=True, help="May issue and revoke tokens for end users, within its own rights.")
@click.option("--expires", metavar="WHEN", help="A duration such as 12h or 90d, or an ISO date.  [default: never]")
@click.option(
    "--max-ahead",
    metavar="DURATION",
    help="May not write items further in the future.  "
    f"[default: any; with --owner or --prefix {_MAX_AHEAD_OF_SOME_OWNERS}]",
)
@click.option("--max-behind", metavar="DURATION", help="May not write items further in the past.  [default: any]")
@cluster_options
def create(
    name: str,
    tables: tuple[str, ...],
    owner: str | None,
    prefix: str | None,
    expires: str | None,
    max_ahead: str | None,
    max_behind: str | None,
    cluster: ClusterOptions,
    **verbs: bool,
) -> None:
    """Create a token, and print it this one time.

    NAME must be unique. Only a hash of the token is stored. Nothing else goes to stdout:

    \b
      T=$(timetier token create web --table posts --read --write)
    """
    if not any(is_given for verb, is_given in verbs.items() if verb != "issue"):
        raise click.UsageError("pass what the token may do: --read, --write, --append, --delete or --list")
    if owner is not None and prefix is not None:
        raise click.UsageError("pass --owner or --prefix, not both")
    if "" in (owner, prefix):  # an unset variable of the shell must not give a token for everybody
        raise click.UsageError("--owner or --prefix is empty: for all owners pass neither")
    writes = verbs["write"] or verbs["append"]
    if not writes and (max_ahead is not None or max_behind is not None):
        raise click.UsageError("--max-ahead and --max-behind need --write or --append: they limit nothing else")
    if writes and (owner or prefix) and max_ahead is None:
        max_ahead = _MAX_AHEAD_OF_SOME_OWNERS
    max_ahead_s, max_behind_s = _bound_s("--max-ahead", max_ahead), _bound_s("--max-behind", max_behind)
    from ...cluster.api.http.gateway.rights import EVERY_VERB, Rights
    from ...cluster.api.http.gateway.tokens import create_token

    expires_s = _expiry(expires)

    async def work(store: AsyncStore) -> tuple[Rights, str]:
        rights = Rights(
            name=name,
            tables=tuple(dict.fromkeys(tables)),
            verbs=tuple(verb for verb in EVERY_VERB if verbs[verb]),
            owner=(owner or "").encode(),
            prefix=(prefix or "").encode(),
            expires=expires_s(),
            max_ahead_s=max_ahead_s,
            max_behind_s=max_behind_s,
        )
        return rights, await create_token(store, rights)

    rights, secret = _on_store(cluster, work)
    show({"token": secret, **_fields(rights)}, secret, as_json=cluster.as_json)
    if not cluster.as_json:
        note(f"created token {name}: keep it now, it can't be shown again")


@token.command("list")
@_without_ray_option
@cluster_options
def list_command(without_ray: bool, cluster: ClusterOptions) -> None:
    """List the tokens with their rights, without secrets.

    Expired ones are listed until the next token is created.
    """
    from ...cluster.api.http.gateway.tokens import read_tokens

    _, tokens = _on_store(cluster, read_tokens, without_ray=without_ray)
    headings = ["name", "tables", "owners", "may", "created", "expires", "max ahead", "max behind"]
    text = table_of(headings, [_row(one) for one in tokens])
    listed = [
        {
            **_fields(one),
            "created": one.created,
            "expired": one.has_expired(time.time()),
            "old_secrets_expire": _end_of_old_secrets(one),
        }
        for one in tokens
    ]
    show({"tokens": listed}, text if tokens else "there is no token yet", as_json=cluster.as_json)


@token.command()
@click.argument("name")
@click.option(
    "--grace",
    metavar="DURATION",
    default="1h",
    show_default=True,
    help="How long the old secret works; 0s ends it now.",
)
@click.option("--expires", metavar="WHEN", help="A duration such as 12h or 90d, or an ISO date.  [default: as before]")
@_without_ray_option
@cluster_options
def rotate(name: str, grace: str, expires: str | None, without_ray: bool, cluster: ClusterOptions) -> None:
    """Give a token a new secret, and print it this one time.

    It keeps its name, rights, idempotency keys and issued tokens. Nothing else goes to stdout:

    \b
      T=$(timetier token rotate web --grace 1d)
    """
    from ...cluster.api.http.gateway.tokens import rotate_token

    grace_s, expires_s = _duration_s("--grace", grace, 0, "such as 0s, 10m or 7d"), _expiry(expires)
    rights, secret = _on_store(
        cluster, lambda store: rotate_token(store, name, grace_s, expires_s()), without_ray=without_ray
    )
    end = _end_of_old_secrets(rights)
    show({"token": secret, **_fields(rights), "old_secrets_expire": end}, secret, as_json=cluster.as_json)
    if not cluster.as_json:
        old = "within 5 s" if end is None else f"from {formatting.instant(int(end * 1e6))} on"
        note(f"rotated token {name}: keep the secret now, it can't be shown again. Gateways refuse the old one {old}")


@token.command()
@click.argument("name")
@click.option("--subject", help="Keep NAME, and revoke the tokens that it has issued to this end user.")
@_without_ray_option
@cluster_options
def revoke(name: str, subject: str | None, without_ray: bool, cluster: ClusterOptions) -> None:
    """Revoke a token, for open streams too.

    The tokens that it has issued end with it. While Ray's head is away, run this on a machine with a storage node, and
    pass --data-dir.
    """
    from ...cluster.api.http.gateway.tokens import revoke_subject, revoke_token

    if subject is None:
        _on_store(cluster, lambda store: revoke_token(store, name), without_ray=without_ray)
        show({"revoked": name}, f"revoked token {name}: gateways refuse it within 5 s", as_json=cluster.as_json)
    else:
        _on_store(cluster, lambda store: revoke_subject(store, name, subject), without_ray=without_ray)
        text = f"revoked the tokens that {name} has issued to {subject}: gateways refuse them within 5 s"
        show({"parent": name, "revoked_subject": subject}, text, as_json=cluster.as_json)


def _on_store(cluster: ClusterOptions, work: Callable[[AsyncStore], Awaitable[T]], *, without_ray: bool = False) -> T:
    """Run `work` on the cluster, which is found through Ray or else by the nodes in the data folder."""
    from ...actors.client.connection import connect_async

    why = "--without-ray was passed" if without_ray else ""
    try:
        if not why:
            cluster.reach()
    except Unavailable as error:
        why = error.message

    async def run() -> T:
        store: AsyncStore
        if why:
            store = _open_without_ray(cluster, why)
        else:
            try:
                store = await connect_async(namespace=cluster.namespace)
            except Unavailable as error:
                store = _open_without_ray(cluster, error.message)
        async with store:
            return await work(store)

    return run_async(run())


def _open_without_ray(cluster: ClusterOptions, why: str) -> AsyncStore:
    from ...actors.client.without_ray import open_store, saved_topology

    folder = cluster.own_folder
    topology = None if folder is None else saved_topology(folder, cluster.namespace)
    if topology is None:
        raise Unavailable(f"{why}. Without Ray, this command needs the --data-dir of a running storage node")
    note(f"timetier: without Ray, asking the nodes of cluster {topology.cluster_id} in {folder}")
    return open_store(topology)


def _expiry(text: str | None) -> Callable[[], float | None]:
    """Check `--expires`. Returns a function for the time, since a duration counts from when the cluster is reached."""
    if text is None:
        return lambda: None
    from ...cluster.base.support.durations import parse_duration
    from ...cluster.model.config.fields import MAX_DURATION_S

    try:
        at_ns = iso_ns(text, "expires")
        lasts_s = parse_duration(text) if at_ns is None else at_ns / 1e9 - time.time()
    except (InvalidRequest, ValueError, OverflowError):
        lasts_s, at_ns = 0.0, None
    if not 0 < lasts_s <= MAX_DURATION_S:
        wanted = "a duration such as 90s, 12h or 30d, or a date in the future; a time of day needs a zone"
        raise click.UsageError(f"--expires={text!r}: pass {wanted}")
    return lambda: time.time() + lasts_s if at_ns is None else at_ns / 1e9


def _duration_s(option: str, text: str, least_s: float, wanted: str) -> float:
    """Return the seconds of an option. `wanted`: describes valid durations in the error."""
    from ...cluster.base.support.durations import parse_duration
    from ...cluster.model.config.fields import MAX_DURATION_S

    with suppress(ValueError, OverflowError):
        if least_s <= (seconds := parse_duration(text)) <= MAX_DURATION_S:
            return seconds
    raise click.UsageError(f"{option}={text!r}: pass a duration {wanted}")


def _bound_s(option: str, text: str | None) -> float | None:
    """Return the seconds of `--max-ahead` or `--max-behind`; None for no bound."""
    if text is None or text == _ANY:
        return None
    return _duration_s(option, text, 1, f"from 1s to 250y, such as 5m or 7d, or `{_ANY}`")


def _fields(rights: Rights) -> dict[str, Any]:
    fields: dict[str, Any] = {name: getattr(rights, name) for name in ("name", "tables", "verbs", "expires")}
    for name, owners in (("owner", rights.owner), ("prefix", rights.prefix)):
        fields |= formatting.text_fields(name, owners) if owners else {name: None}
    return fields | {"max_ahead_s": rights.max_ahead_s, "max_behind_s": rights.max_behind_s}


def _end_of_old_secrets(rights: Rights) -> float | None:
    """Return when the last secret that a rotation has replaced stops working; None if none works any more."""
    return max((end for _, end in rights.old_secrets if end > time.time()), default=None)


def _row(rights: Rights) -> list[str]:
    owners = f"only {bytes_text(rights.owner)}" if rights.owner else f"prefix {bytes_text(rights.prefix)}"
    expires = "never" if rights.expires is None else formatting.instant(int(rights.expires * 1e6))
    if (end := _end_of_old_secrets(rights)) is not None:
        expires += f" (old secret: {formatting.instant(int(end * 1e6))})"
    return [
        rights.name,
        ",".join(rights.tables),
        "all" if rights.has_all_owners else owners,
        ",".join(rights.verbs),
        formatting.instant(int(rights.created * 1e6)),
        expires + " (expired)" * rights.has_expired(time.time()),
        *(_ANY if bound is None else formatting.duration(bound) for bound in (rights.max_ahead_s, rights.max_behind_s)),
    ]
