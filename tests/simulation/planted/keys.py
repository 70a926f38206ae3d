"""Planted bugs in idempotency keys."""

from __future__ import annotations

from .planting import Bug, Edit

BUGS = [
    Bug(
        "receipt not looked up",
        "a keyed request is proposed only if it has no receipt",
        [Edit("EntryValues.eligible", "applied = receipts[waiter.request_id] or None", "pass")],
        plans="keys",
    ),
    Bug(
        "receipt not looked up on the fast path",
        "a keyed request is proposed only if it has no receipt",
        [Edit("Intake._check_receipts", "compress(asking, applied)", "()")],
        plans="keys",
    ),
    Bug(
        "receipts missing in a state",
        "a replica has the receipts of all entries up to its version",
        [Edit("ReceiptCopies.read", "if not self._core.receipts.may_have_any:", "if True:")],
        plans="keys",
    ),
    Bug(
        "receipts left behind by a move",
        "a replica has the receipts of all entries up to its version",
        [Edit("Handover.rows", "self._core.receipts.may_have_any", "False")],
        plans="keys",
    ),
    Bug(
        "receipts missing for a flight",
        "applying an entry writes its receipt",
        [Edit("Acceptor._apply", "core.receipts.write(timelines)", "pass")],
        plans="keys",
        schedule="test_receipts_are_written_for_whole_accept_batches_and_for_shared_entries",
    ),
    Bug(
        "receipt lost in a crash",
        "applying an entry writes its receipt",
        [Edit("MetaRows._from_rows", "self._core.receipts.write([timeline])", "pass")],
        plans="keys",
        schedule="test_a_receipt_that_a_crash_has_lost_is_written_again",
    ),
    Bug(
        "receipts copied with a gap",
        "a state is taken only if its receipts follow those of the receiver",
        [Edit("ReceiptCopies.take", "receipts.after > known", "False")],
        plans="keys",
        schedule="test_only_the_receipts_that_a_replica_lacks_are_sent_and_none_are_skipped",
    ),
    Bug(
        "receipt of a key's second use removed with the first",
        "a receipt lasts for `keys_for`",
        [Edit("Receipts.delete", "if row == version:", "if True:")],
        plans="keys",
        schedule="test_keys_last_for_their_time_and_then_leave_no_row",
    ),
    Bug(
        "no receipt for an attempt that finds nothing",
        "an attempt that changes nothing stops the other attempts",
        [
            Edit("nothing_instead_of", "request.request_id", "request.request_id[:2] + request.request_id[:1:-1]"),
            Edit("nothing_instead_of", "alias=request.alias", "alias=b''"),
        ],
        plans="keys",
    ),
    Bug(
        "no receipt if there is nothing to shorten",
        "an attempt that changes nothing stops the other attempts",
        [Edit("Intake._take_one", "waiter.is_retry = True", "pass")],
        plans="keys",
    ),
    Bug(
        "refused by a replica that lacks the receipt",
        "a keyed request is refused only when a majority has no later entry",
        [Edit("EntryValues.eligible", "if has_key and not waiter.confirmed:", "if False:")],
        plans="keys",
        schedule="test_a_replica_that_is_behind_does_not_refuse_a_key_that_was_applied",
    ),
    Bug(
        "alias not looked up",
        "a keyed request is proposed only if its alias has no receipt",
        [Edit("Receipts.find", "sought_ids(request_ids[index], aliases[index])", "[request_ids[index]]")],
        plans="keys",
    ),
    Bug(
        "alias answered as another request",
        "an attempt that is recognised by its alias gets the positions of the one that was applied",
        [Edit("Answers.drop", "if applied_id and applied_id != waiter.request_id:", "if False:")],
        plans="keys",
    ),
    Bug(
        "a key writes twice",
        "a tag is looked up by its key alone",
        [Edit("keyed_id_of", "listed[:TAG_KEY_BYTES] + _NO_CONTENT", "listed")],
        plans="reused keys",
    ),
    Bug(
        "other content gets the first answer",
        "a key that returns with other content is refused",
        [Edit("EntryValues.eligible", "KEY_REUSED if receipt and not first else OK", "OK")],
        plans="reused keys",
    ),
    Bug(
        "a version counts as content",
        "a key that returns with another version gets its first answer",
        [Edit("content_for_timeline", "request.keep_last, asks_for_item", "request.keep_last, request.if_version")],
        plans="reused keys",
    ),
    Bug(
        "a hold keeps no receipt",
        "a receipt lasts until its holds have ended",
        [Edit("Receipt.lasts_beyond", "or has_holds(self.request_ids)", "")],
        plans="held keys",
    ),
    Bug(
        "a hold ends before its work is done",
        "a receipt lasts until its holds have ended",
        [Edit("Hold.ended_us", "int.from_bytes(position.value) >= self.version", "True")],
        schedule="test_a_hold_ends_when_the_position_reaches_its_version",
        plans="held keys",
    ),
    Bug(
        "keyed drop wipes any version",
        "no attempt of a drop with a key deletes a write that follows the answer",
        [Edit("_Drop._wipe", "wipe_of(one.timeline, one.version)", "wipe_of(one.timeline, -1)")],
        plans="keyed drops",
    ),
    Bug(
        "answer of a drop overlooked",
        "no attempt of a drop with a key deletes a write that follows the answer",
        [Edit("DropRecord._read", "if isinstance(stored, DropAnswer) and", "if False and")],
        plans="keyed drops",
    ),
    Bug(
        "condition on an item lost on the fast path",
        "a request by item conflicts only if its item was touched",
        [Edit("propose_all", "bool(by_item[index])", "False")],
        plans="batches",
        schedule="test_a_condition_on_an_item_survives_the_loss_of_its_entry",
    ),
    Bug(
        "open entry backed up without its key",
        "a backup has the receipt of an entry that is only accepted",
        [Edit("read_receipts", "record is not None and any_keyed(record.request_ids)", "False")],
        plans="keyed cuts",
    ),
]
