"""Chaos: real processes, real faults, every public call, and a history that must be linearizable.

    python -m tests.chaos --seconds 180 --seed 1       (from the root of the repository)

Progress goes to stderr. The last line of stdout is the report, one JSON object; the exit status is 1 if it
has a violation, a missing acknowledged write, or a timeline on which the checker gave up. It is 3 if nothing
was wrong, but the machine was too slow to judge.
"""

from __future__ import annotations

import json
import os
import random
import sys
from dataclasses import replace
from pathlib import Path

import click

from .faults import stop_signals
from .plan import KINDS
from .run import FAILED, PASSED, TOO_SLOW, Options, run


@click.command(help=__doc__)
@click.option("--seconds", default=180.0, type=click.FloatRange(5, 86_400), show_default=True)
@click.option("--seed", type=int, help="What the plan of faults is made from.  [default: by chance, and told]")
@click.option("--only", multiple=True, metavar="FAULT", help="Only this kind of fault; may be given several times.")
@click.option("--per-second", type=click.FloatRange(3, 10_000), help="Operations.  [default: by the machine, up to 75]")
@click.option("--folder", type=click.Path(path_type=Path), help="Keep histories, logs and data in this folder.")
@click.option("--shared-only", is_flag=True, help="No scenarios, jobs or moves: for the latencies of faults alone.")
@click.option("--grow", is_flag=True, help="Go from one to three, two and one storage groups all the time.")
@click.option("--ballast", default=80, type=click.IntRange(20), show_default=True, help="Timelines of 48 kB to read.")
@click.option(
    "--each-once", is_flag=True, help="Each kind of fault once, briefly, and one move; in place of --seconds."
)
@click.option("--object-store", "objects", is_flag=True, help="Keep the cold tier in a MinIO, which can lose files.")
@click.option("--list", "as_list", is_flag=True, help="List the kinds of faults.")
def main(
    seconds: float,
    seed: int | None,
    only: tuple[str, ...],
    per_second: float | None,
    folder: Path | None,
    shared_only: bool,
    grow: bool,
    ballast: int,
    each_once: bool,
    objects: bool,
    as_list: bool,
) -> None:
    if as_list:
        for kind in KINDS.values():
            click.echo(f"{kind.name:16} {kind.what}")
        return
    unknown = [name for name in only if name not in KINDS]
    if unknown:
        raise click.BadParameter(f"no fault is called {unknown[0]!r}: --list shows them", param_hint="--only")
    if not objects and (needy := [name for name in only if KINDS[name].objects]):
        raise click.BadParameter(f"{needy[0]} needs --object-store", param_hint="--only")
    stop_signals()
    # Ray prints remarks on dead nodes: they go to stderr, and the report alone to stdout.
    out = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)
    chosen = random.randrange(1 << 32) if seed is None else seed  # noqa: TID251 (the report names it)
    options = Options(seconds, chosen, only, folder=folder, shared_only=shared_only, ballast=ballast)
    options = replace(options, objects=objects)
    options = replace(options, is_paced=True) if per_second is None else replace(options, per_second=per_second)
    if grow:
        options = replace(options, groups=(3, 2, 1), between_moves_s=15.0)
    elif not shared_only:
        options = replace(options, groups=(2, 1))
    if each_once:
        options = replace(options, is_each_once=True, seconds=0, healthy_s=0.5, warm_up_s=0.0, clients=2)
        options = replace(options, between_moves_s=86_400.0, turns_back=0.0)
    try:
        report = run(options)
    except KeyboardInterrupt:
        click.echo("interrupted: everything that was started has been ended", err=True)
        sys.exit(130)
    print(json.dumps(report), file=out, flush=True)
    sys.exit({PASSED: 0, FAILED: 1, TOO_SLOW: 3}[report["verdict"]])


if __name__ == "__main__":
    main()
