"""Commands that back up a cluster, check a backup, and restore one.

They do the work in their own process instead of a Ray job: they use the credentials and folders of the user who runs
them, Ctrl-C ends them, and they work where Ray has no job server. `ray job submit -- timetier backup URI` runs one as
a Ray job.
"""

from __future__ import annotations

from pathlib import Path

import click

from ...cluster.errors import InvalidRequest
from .common import ClusterOptions, cluster_options, note, progress, progress_in_steps, run_async, show

_HALF_DONE = (
    "timetier: the restore is incomplete, and the cluster serves no requests until it is finished: run the same "
    "command again to resume it, or cancel it with `timetier restore --abandon`"
)
_IN_DOUBT = (
    "timetier: a watch that goes on after a plain version now gets its timeline anew, since that version may be of the "
    "lost cluster; when no program has one of those left, run `timetier restore --trust-versions`"
)

name_option = click.option(
    "--name", help="Name of the backup.  [default: the current time if new, else the last complete one]"
)
cold_from_option = click.option(
    "--cold-from", help="Folder or URI that contains the cold files which the backup references but does not include."
)
rate_option = click.option(
    "--rate",
    "mb_per_s",
    type=click.FloatRange(min=0.1),
    help="Maximum transfer rate to or from the cluster, in megabytes per second.  [default: no limit]",
)


@click.command()
@click.argument("uri")
@click.option(
    "--copy-cold/--reference-cold",
    default=True,
    help="Copy the cold files too, or only reference them: a restore then needs the cold folders.  [default: copy]",
)
@click.option("--verify", is_flag=True, help="Check an existing backup instead of writing one; needs no cluster.")
@name_option
@cold_from_option
@rate_option
@cluster_options
def backup(
    uri: str,
    copy_cold: bool,
    verify: bool,
    name: str | None,
    cold_from: str | None,
    mb_per_s: float | None,
    cluster: ClusterOptions,
) -> int:
    """Write a consistent backup to URI, a folder of backups, while reads, writes and sinks continue.

    URI is a folder, or a URI that pyarrow has a file system for: s3://bucket/folder, gs://..., hdfs://... Cold files
    that an earlier backup has copied there are not copied again.
    """
    uri = _absolute(uri)
    if verify:
        return _verify(uri, name, None if cold_from is None else _absolute(cold_from), cluster.as_json)
    if cold_from is not None:
        raise click.UsageError("--cold-from can only be used with --verify or `timetier restore`")
    cluster.enter()
    from ..backup import backup_text, report_json, run_backup

    with progress("backing up buckets") as tell:
        report = run_async(
            run_backup(
                cluster.namespace,
                uri,
                name=name,
                copy_cold=copy_cold,
                mb_per_s=mb_per_s or 0.0,
                progress=lambda p: tell(p.buckets_done, p.buckets),
            )
        )
    show(report_json(report), backup_text(report), as_json=cluster.as_json)
    return 0


def _verify(uri: str, name: str | None, cold_from: str | None, as_json: bool) -> int:
    from ..backup import check_text, report_json, run_check

    with progress("checking bytes") as tell:
        report = run_check(uri, name=name, cold_from=cold_from, progress=tell)
    show(report_json(report), check_text(report), as_json=as_json)
    return 0 if report.ok else 1


@click.command()
@click.argument("uri", required=False)
@click.option(
    "--abandon",
    is_flag=True,
    help="Cancel a restore: reopen the cluster if nothing was installed yet, else print what to do. Needs no URI.",
)
@click.option(
    "--trust-versions",
    is_flag=True,
    help="Let watches go on after plain versions again, once no program has one of the lost cluster. Needs no URI.",
)
@name_option
@cold_from_option
@rate_option
@cluster_options
def restore(
    uri: str | None,
    abandon: bool,
    trust_versions: bool,
    name: str | None,
    cold_from: str | None,
    mb_per_s: float | None,
    cluster: ClusterOptions,
) -> int:
    """Restore a backup in URI to an empty cluster, which may have different numbers of groups.

    The cluster serves no requests until every replica holds the data of the backup. If interrupted, run the same
    command again to resume.
    """
    if abandon + trust_versions + (uri is not None) != 1:
        raise click.UsageError("pass the URI of the backups, or --abandon, or --trust-versions")
    if uri is None:
        cluster.enter()
        return (_abandon if abandon else _trust)(cluster.namespace, cluster.as_json)
    uri, cold_from = _absolute(uri), None if cold_from is None else _absolute(cold_from)
    cluster.enter()
    from ..backup import report_json, restore_text, run_restore

    is_closed = False
    with progress_in_steps("restoring") as tell:

        def follow(what: str, done: int, total: int) -> None:
            nonlocal is_closed
            is_closed = True
            tell(f"restoring, {what}", done, total)

        try:
            report = run_async(
                run_restore(
                    cluster.namespace,
                    uri,
                    name=name,
                    cold_from=cold_from,
                    mb_per_s=mb_per_s or 0.0,
                    progress=follow,
                )
            )
        except BaseException:  # Ctrl-C too
            if is_closed:
                note(_HALF_DONE)
            raise
    for warning in report.warnings:
        note(f"timetier: {warning}")
    note(_IN_DOUBT)
    show(report_json(report), restore_text(report), as_json=cluster.as_json)
    return 0


def _abandon(namespace: str, as_json: bool) -> int:
    from ..backup import run_abandon

    given_up = run_async(run_abandon(namespace))
    text = f"restore {given_up} cancelled: the cluster is empty and serves" if given_up else "no restore is in progress"
    show({"abandoned": given_up}, text, as_json=as_json)
    return 0


def _trust(namespace: str, as_json: bool) -> int:
    from ..backup import run_trust

    run_async(run_trust(namespace))
    show({"versions_trusted": True}, "watches go on after plain versions", as_json=as_json)
    return 0


def _absolute(uri: str) -> str:
    """Return a path or URI that stays valid when this command changes to the data folder."""
    if not uri:
        raise InvalidRequest("the URI of the backups is empty: pass a folder, or a URI such as s3://bucket/folder")
    return uri if "://" in uri else str(Path.cwd() / Path(uri).expanduser())
