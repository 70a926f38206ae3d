"""The sink's calls to cold groups in an object store. *Pure* (scripts, see `effects.py`).

Any node answers for its whole group, so a call goes to one, and to the next if that one fails: even for trouble with
the store, which may be that of one zone. When all have failed, the run gives up calls of that kind. Its report gets one
error for each store, and the next run does the work.

The nodes keep nothing, and the store promises little. What takes the place of the arguments for disks:

- *A node may forget an epoch, and a PUT may take effect after its caller gave up.* That can add a file, but change
  none, since a name only ever has one content. No link will name such a file, so it is a leak. A comparison of all
  files with all links finds it (`garbage.py`), and erasure and moves wait for it (`run.ObjectStores`).
- *A removal may take effect late.* It is only sent for a file that no link will ever name.
- *A listing may be stale.* It only suggests garbage. That a file exists is decided by reading it, and the files whose
  links may be in flight are in the record of the runs (`file_writer.py`).
"""

from __future__ import annotations

from collections.abc import Sequence

from ...base.support.backoff import pause_before_s
from ...errors import TimeTierError
from ...infra.scripting.effects import Call, CallFailed, Script, Sleep, reason_of
from ...infra.scripting.replicas import call_each
from ...model.blocks.block import checksum
from ...model.messages import BlockBytes, BlockRead, Failure, FileRemove, Message, Pong
from .ownership import NotOwner, claim_prefix
from .run import SinkRun, StoreFailed
from .run_record import Fenced

_FAILED_FILES = 3  # in a row, until the store is blamed: one bad object must not hold up the others
_SHOWN_REASONS = 3
_TIMEOUT_FACTOR = 6  # times `call_timeout_s`: the node repeats slow requests itself
_SLOWEST_BYTES_PER_S = 1 << 19  # of a file that is written and read back


def greet_stores(run: SinkRun) -> Script[None]:
    """Announce the run's epoch to the nodes that respond, and claim the prefixes. Raises Fenced."""
    for group in run.object_groups:
        answers = yield from call_each(run.cold_nodes(group), FileRemove([], run.epoch.number), run.settings.timeouts)
        for node, answer in answers.items():
            stop_if_fenced(node, answer)
            if isinstance(answer, CallFailed):
                run.view.suspect(node)
        run.stores.turn[group] = next((at for at, one in enumerate(answers.values()) if isinstance(one, Pong)), 0)
        yield from tokens_for(run, group)


def tokens_for(run: SinkRun, group: int) -> Script[list[str]]:
    """Return the tokens with which the run may write and remove in a group; none if it may not."""
    url, tokens = run.url_of(group), run.stores.tokens
    if url not in tokens:
        try:
            tokens[url] = yield from claim_prefix(run.view, run.settings, group)
        except TimeTierError as error:
            tokens[url] = []
            if isinstance(error, NotOwner):
                run.stores.foreign[url] = error.message
            if not run.leaves_to_owner(group):
                give_up(run, group, [error.message])
    return tokens[url]


def stop_if_fenced(node: str, answer: object) -> None:
    """Raise Fenced if a cold node answers that it knows of a later run."""
    if isinstance(answer, Failure) and answer.kind == "VersionConflict":
        raise Fenced(f"fenced: {node}: {answer.message}")


def ask_store(
    run: SinkRun, group: int, messages: Sequence[Message], want: type[Message]
) -> Script[list[Message | None]]:
    """Send messages together. Return for each a `want`, the Failure "Corrupt", or None if it was given up.

    Raises Fenced.
    """
    failed = run.stores.failed.setdefault((group, want), set())
    files = [getattr(message, "file", "") for message in messages]
    found: list[Message | None] = [None] * len(messages)
    left = [at for at, file in enumerate(files) if file not in failed and len(failed) < _FAILED_FILES]
    reasons: list[str] = []
    for attempt in range(attempts_of(run)):
        if not left:
            return found
        node = yield from node_for(run, group, attempt)
        answers = yield [patient_call(run, node, messages[at]) for at in left]
        for at, answer in zip(left, answers, strict=True):
            stop_if_fenced(node, answer)
            message = messages[at]
            if (
                isinstance(answer, BlockBytes)
                and isinstance(message, BlockRead)
                and checksum(answer.data) != message.crc
            ):
                reasons.append(f"{node}: a block was damaged on its way")
            elif isinstance(answer, want) or (isinstance(answer, Failure) and answer.kind == "Corrupt"):
                found[at] = answer
                failed.clear()
            else:
                reasons.append(f"{node}: {reason_of(answer)}")
        left = [at for at in left if found[at] is None]
    if left:
        failed.update(files[at] for at in left)
        give_up(run, group, reasons)
    return found


def attempts_of(run: SinkRun) -> int:
    """Return how often a call is tried: at least once at each node."""
    return max(run.settings.attempts, run.view.routing.topology.cold_replicas)


def node_for(run: SinkRun, group: int, attempt: int) -> Script[str]:
    """Return the node for an attempt: for the first the one that was asked last, else after a pause the next one."""
    nodes, turn = run.cold_nodes(group), run.stores.turn
    if attempt:
        yield Sleep(pause_before_s(attempt, run.settings.back_off_s))
    turn[group] = (turn.get(group, 0) + bool(attempt)) % len(nodes)
    return nodes[turn[group]]


def patient_call(run: SinkRun, node: str, message: Message, file_bytes: int = 0) -> Call:
    """Return a call that waits for a slow store as long as the node answers pings. `file_bytes`: that it must PUT."""
    usual_s = run.settings.call_timeout_s
    return Call(node, message, _TIMEOUT_FACTOR * usual_s + file_bytes / _SLOWEST_BYTES_PER_S, usual_s, usual_s)


def give_up(run: SinkRun, group: int, reasons: Sequence[str] = ()) -> StoreFailed:
    """Return the error for calls that have failed. The first one of each store goes to the report."""
    url = run.url_of(group)
    if url not in run.stores.errors:
        reasons = reasons or [run.stores.foreign.get(url, "it does not answer as it should")]
        by_text = {reason.partition(": ")[2]: reason for reason in reasons}  # the nodes mostly say the same
        run.stores.errors[url] = f"the sink waits for {url}: {'; '.join(list(by_text.values())[-_SHOWN_REASONS:])}"
        if not run.report.errors:
            run.report.waits_for_store = url
        run.report.add_error(run.stores.errors[url])
    return StoreFailed(run.stores.errors[url])
