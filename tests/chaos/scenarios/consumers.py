"""The scenarios of consumer groups whose workers come and go, and fail at some of their work."""

from __future__ import annotations

from contextlib import closing, suppress
from typing import Any

from timetier import Consumer, OnceKey, Table, Unavailable
from timetier.cluster.access.consumers.groups import Group
from timetier.cluster.api.client.sync_store import run_script

from ...helpers.support.copies import Copy, apply_change, copy_of
from ..outcomes import is_transient
from ..settings import PRIVATE
from .context import Context, expect
from .tables import drop

OWNERS, ROUNDS = 4, 6


def answering_workers(context: Context) -> None:
    """Two workers answer each question, differently each time. Each must get one answer, in order."""
    name, answers = context.name(), context.store.table(PRIVATE, values="text")
    questions, plain = context.store.table(name, values="text"), context.store.table(name)
    asked: dict[str, list[str]] = {context.name(): [] for _ in range(OWNERS)}
    done = dict.fromkeys(asked, 0)
    workers = [_join(context, questions), _join(context, plain)]
    try:
        for number in range(ROUNDS):
            for owner, its in asked.items():
                its.append(f"question {number}")
                _once(context, questions, owner, its[-1], OnceKey(f"{owner}/{number}"))
            if number == ROUNDS // 2:
                context.wait_for_sink()
                workers[-1].stop()
                expect(workers[-1].take_many(), [], "work after stop()")
                workers.pop().close()
                workers.append(_join(context, questions))
            has_failed = was_retried = False
            while number % 2 and any(done[owner] < len(its) for owner, its in asked.items()):
                context.pause(0.0)
                if has_failed and not was_retried and not context.over_http:
                    was_retried = _end_pauses(context, name)
                for worker in workers:
                    with suppress(TimeoutError):
                        for work in worker.take_many() if number == 1 else [next(worker)]:
                            if not _answer(context, context.calls.counted(work), answers, done):
                                has_failed = True
                                continue
                            if number == 1:
                                worker.done_many([work])
                            else:
                                context.calls.counted(work).done(through=work.changes[-1])
    finally:
        for worker in workers:
            worker.close()
    for owner, its in asked.items():
        found = context.retry(answers.timeline, owner, oldest_first=True).items
        expect([item.value.partition(":")[0] for item in found], its, f"answers in {owner}")
    drop(context, plain)


def copying_worker(context: Context) -> None:
    """A worker is away while items are deleted and the sink runs. Its copy must end as the table is."""
    table = context.store.table(context.name(), values="text")
    owners = item, span, cleared, untouched = [context.name() for _ in range(OWNERS)]
    copies: dict[str, Copy] = {owner: {} for owner in owners}
    for owner in owners:
        for number in range(ROUNDS):
            _once(context, table, owner, f"item {number}", OnceKey(f"{owner}/{number}"))
    _copy_until_equal(context, table, copies)
    context.retry(table.delete, item, context.retry(table.timeline, item).items[2])
    context.retry(table.delete_range, span, before=context.retry(table.timeline, span).items[2])
    context.retry(table.delete_timeline, cleared)
    for owner in (cleared, untouched):
        _once(context, table, owner, "later", OnceKey(f"{owner}/later"))
    context.wait_for_sink()
    flagged = _copy_until_equal(context, table, copies)
    assert untouched not in flagged, f"{untouched} has missed deletions, although it has had none"
    drop(context, table)


def _copy_until_equal(context: Context, table: Table[str], copies: dict[str, Copy]) -> set[str]:
    """Apply all work, and compare the copies with the table. Return the owners that have missed deletions."""
    flagged = set()
    with closing(_join(context, table, drain=True)) as worker:
        while True:
            context.pause(0.0)
            with suppress(TimeoutError, Unavailable):
                for work in worker:
                    with work:
                        flagged |= {str(work.owner)} if work.missed_deletions else set()
                        for change in work.changes:
                            apply_change(copies[str(work.owner)], change)
                break
    for owner, copy in copies.items():
        expect(copy, copy_of(context.retry(table.timeline, owner).items), f"copy of {owner}")
    return flagged


def _join(context: Context, table: Table[Any], *, drain: bool = False) -> Consumer[Any]:
    options: dict[str, Any] = {"takeover_s": 6, "timeout_s": 1.0 if drain else 0.05, "drain": drain}
    while True:
        try:
            return table.consume("bots", max_changes=context.random.choice([None, 1]), **options)
        except Exception as error:
            if not is_transient(error):
                raise
            context.pause()


def _end_pauses(context: Context, table: str) -> bool:
    """Do as `timetier consumers retry` does, beside running workers. Return False if it was interrupted."""
    try:
        owners = run_script(context.store, lambda view: Group(view, table, "bots").retry())
    except Exception as error:
        if not is_transient(error):
            raise
        return False
    assert owners <= OWNERS, f"retry of {table} counts {owners} owners"
    return True


def _answer(context: Context, work: Any, answers: Table[str], done: dict[str, int]) -> bool:
    """Answer the questions. Return False if the work was given up after that."""
    # Each question is a version. A worker that was cut off may repeat what another one has done.
    versions = [change.version for change in work.changes]
    first = min(versions[0], done[work.owner] + 1)
    expect(versions, list(range(first, first + len(versions))), f"versions handed out of {work.owner}")
    for change in work.changes:
        question = change.value if isinstance(change.value, str) else change.value.decode()
        _once(context, answers, work.owner, f"{question}: {context.random.random()}", work.key(change))
    if not work.failures and (not done[work.owner] or context.random.random() < 0.3):
        work.retry()
        return False
    done[work.owner] = max(done[work.owner], versions[-1])
    return True


def _once(context: Context, table: Table[str], owner: str, value: str, key: OnceKey) -> None:
    while True:
        try:
            table.append(owner, value, idempotency_key=key)
            return
        except Exception as error:
            if not is_transient(error):
                raise
            context.pause()
