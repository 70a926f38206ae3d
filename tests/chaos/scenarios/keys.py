"""The scenario of idempotency keys: a job that is run again and again writes once."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from timetier import Batch, ItemExists, KeyReused, OutcomeUnknown
from timetier.cluster.model.keys import MAX_VALUE_BYTES

from ..outcomes import is_transient
from ..settings import PRIVATE, SECTIONS
from .context import Context, expect

_ERASED = "an item that a purge has erased since"


def repeated_job(context: Context) -> None:
    """Make each kind of write under a key. Repeat them in another order: at once, and when the log has forgotten them.

    No fault makes it begin anew: whatever has an unknown outcome is repeated, too.
    """
    table, owner = context.store.table(PRIVATE), context.name()
    large = owner.encode().ljust(MAX_VALUE_BYTES + 1)
    job: dict[str, Callable[..., object]] = {
        "delete_timeline": partial(table.delete_timeline, owner),
        "put with a version": partial(table.put, owner, 1, b"one", if_version=1),
        "pop of nothing": partial(table.pop, owner, 2),
        "put_many": partial(table.put_many, [(owner, at, b"many") for at in range(2, 7)]),
        "put over an item": partial(table.put, owner, 3, b"never", if_absent=True),
        "pop": partial(table.pop, owner, 3),
        "delete": partial(table.delete, owner, 4),
        "put of a new item": partial(table.put, owner, 4, b"new", if_absent=True),
        "delete_many": partial(table.delete_many, [(owner, 1), (owner, 5)]),
        "write": partial(table.write, [(owner, 5, b"written")]),
        "delete_range": partial(table.delete_range, owner, after=5),
        "append": partial(table.append, owner, large),
        "append_many": partial(table.append_many, [(owner, b"first"), (owner, b"second")]),
        "apply": partial(table.apply, owner, Batch[bytes]().put(5, b"replaced").append(b"last")),
    }
    answers = {name: _answer(context, name, call) for name, call in job.items()}
    expect((answers["pop of nothing"], answers["put over an item"]), (None, ItemExists), f"answers for {owner}")

    def run_again() -> None:
        for name in context.random.sample(list(job), len(job)):
            again = _answer(context, name, job[name])
            if _ERASED not in (again, answers[name]):
                expect(again, answers[name], f"answer to {name} in {owner}")
        changed = partial(table.put, owner, 1, b"other")
        expect(_answer(context, "put with a version", changed), KeyReused, f"answer to other content in {owner}")
        again = _answer(context, "append", partial(job["append"], if_version=0))
        expect(again, answers["append"], f"answer to append with a version in {owner}")
        found = context.retry(lambda: [item.value for item in table.iterate(owner, oldest_first=True)])
        expect(found, [b"many", b"new", b"replaced", large, b"first", b"second", b"last"], f"items of {owner}")

    run_again()
    context.pause(1.25 * SECTIONS["storage"]["log_keep_for"])
    context.wait_for_sink()
    run_again()
    _answer(context, "end", job["delete_timeline"])


def _answer(context: Context, key: str, call: Callable[..., object]) -> object:
    while True:
        try:
            return call(idempotency_key=key)
        except (ItemExists, KeyReused) as error:
            return type(error)
        except Exception as error:
            if not is_transient(error):
                raise
            if key == "pop" and isinstance(error, OutcomeUnknown) and "erased" in error.message:
                return _ERASED
            context.pause()
