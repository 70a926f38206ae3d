"""Limits and times of a replica."""

from __future__ import annotations

from dataclasses import dataclass

from ....model.blocks.erasure_rounds import CHANGES_SHARE
from ....model.config import defaults
from ....model.config.budget import IDS_PER_TIMELINE


@dataclass(frozen=True, slots=True)
class ReplicaSettings:
    """Limits and times of a replica. Those that users can set take their defaults from the configuration.

    * `request_id_entries` (W): a write whose sender has seen a version older than the last W entries is refused with
      the present one. A retry is looked for in the whole log instead.
    * `request_ids_in_memory`: number of ids held in memory, over all timelines; the others are read from the log.
    * `log_keep_entries`: a replica or cache that is further behind gets the timeline's state instead of its log; at
      least W.
    * `log_keep_bytes`: the same in bytes of keys and values, but the ids of W entries stay. Not for parts tables.
    * `log_keep_s`: how long entries are kept whose items have sunk, expired, or been deleted or replaced; see
      `upkeep/old_entries.py`.
    * `keys_for_s`, `max_keyed_versions`: how long receipts are kept (`receipts.py`), and how many for each timeline.
    * `popped_for_s`: how long a receipt keeps its popped item at most.
    * `changes_for_s`: how long the entries of tables with consumer groups are kept (`kept_changes.py`).
    * `journal_bytes`: size of the journal of changes (`journal.py`); a replica that was away for longer compares all
      timelines.
    * `journal_keep_s`: how long the journal is kept while clients read it.
    * `accept_timeout_s`: after this time without a majority the message is sent again. Well above a round trip plus an
      fsync, and extended while peers are slow.
    * `backoff_s`: first bound of the random back-off after losing to a competing proposer; doubles up to
      `backoff_max_s`.
    * `chosen_delay_s`, `patient_delay_s`: how long a notice waits for a message to go with (`paxos/notices.py`).
    * `meta_delay_s`: how far timelines are chosen is written after this time, one row for all entries meanwhile.
    * `many_unsaved`, `most_unsaved`: between these numbers of timelines, meta rows wait up to four times as long. Fewer
      cost little, and more would take a long step.
    * `accept_batch_entries`: minimum number of entries of one step that are sent as one message.
    * `link_cache_bytes`: memory for parsed cold links (`link_index.py`).
    * `slice_rows`, `slice_bytes`: how much one slice of background work, or of a long answer, scans.
    * `count_items`: items that one read counts, for a request that keeps only the newest.
    * `expire_rest_s`: how long rows that are written below a retention horizon wait for others, to be freed together.
    * `table_file_bytes`: size of the files that a restore writes for the engine (`upkeep/bulk_install.py`).
    """

    timelines_in_memory: int = defaults.STORAGE_TIMELINES_IN_MEMORY
    request_id_entries: int = defaults.STORAGE_REQUEST_ID_ENTRIES
    request_ids_in_memory: int = IDS_PER_TIMELINE * defaults.STORAGE_TIMELINES_IN_MEMORY
    log_keep_entries: int = defaults.STORAGE_LOG_KEEP_ENTRIES
    log_keep_bytes: int = defaults.STORAGE_LOG_KEEP_MB << 20
    log_keep_s: float = defaults.STORAGE_LOG_KEEP_FOR_S
    keys_for_s: float = defaults.STORAGE_KEYS_FOR_S
    max_keyed_versions: int = defaults.STORAGE_MAX_KEYED_VERSIONS
    popped_for_s: float = defaults.STORAGE_KEYS_FOR_S
    changes_for_s: float = defaults.ERASE_WITHIN_S * CHANGES_SHARE
    max_queued_requests: int = defaults.STORAGE_MAX_QUEUED_REQUESTS
    max_queued_bytes: int = defaults.STORAGE_MAX_QUEUED_MB << 20
    accept_timeout_s: float = defaults.STORAGE_ACCEPT_TIMEOUT_MS / 1000
    resend_max_s: float = 1.0
    backoff_s: float = defaults.STORAGE_PREPARE_BACKOFF_MS / 1000
    backoff_max_s: float = 0.5
    chosen_delay_s: float = 0.003
    patient_delay_s: float = 0.05
    meta_delay_s: float = 0.5
    many_unsaved: int = 500
    most_unsaved: int = 10_000
    fetch_timeout_s: float = 1.0
    entry_items: int = 10_000
    entry_bytes: int = 8 << 20
    transfer_bytes: int = 1 << 20
    message_bytes: int = 8 << 20
    accept_batch_entries: int = 2
    journal_bytes: int = defaults.STORAGE_JOURNAL_MB << 20
    journal_keep_s: float = defaults.STORAGE_JOURNAL_KEEP_FOR_S
    link_cache_bytes: int = defaults.STORAGE_LINK_CACHE_MB << 20
    slice_rows: int = 250
    slice_bytes: int = 1 << 20
    count_items: int = 10_000
    expire_rest_s: float = 60.0
    table_file_bytes: int = 64 << 20
