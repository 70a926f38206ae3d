"""What the parts of a replica share: its state, its timelines, timers and outbox, and the records kept about it."""

from __future__ import annotations

from typing import Any

from ....model.timelines.version_bases import VersionBases
from .bucket_summaries import BucketSummaries
from .expiry import Expiry
from .held_messages import HeldMessages
from .held_tails import HeldTails
from .held_versions import HeldVersions
from .isolation import Isolation
from .journal import Journal
from .kept_changes import KeptChanges
from .log_archive import LogArchive
from .meta_rows import MetaRows
from .outbox import Outbox
from .replica_state import ReplicaState
from .sink_bounds import SinkBounds
from .staging import Staging
from .timeline_cache import TimelineCache
from .timers import Timers
from .trim_queue import TrimQueue
from .wipes import Wipes


class Core(ReplicaState):
    """`ReplicaState` with its parts."""

    def __init__(self, **arguments: Any) -> None:
        """Take the same arguments as `ReplicaState`."""
        super().__init__(**arguments)
        self.isolation = Isolation(self, is_on=arguments.get("quarantine") is not None)
        self.outbox = Outbox(self)
        self.held_messages = HeldMessages(self)
        self.meta_rows = MetaRows(self, self.isolation)
        self.timelines = TimelineCache(self, self.isolation, self.meta_rows, self.held_messages)
        self.timers = Timers(self.timelines.served)

        # Records on disk. Each is updated in the same batch as the change that it describes.
        self.staging = Staging(self)  # first: the others may read rows of items
        self.tails = HeldTails(self)
        self.archive = LogArchive(self)
        self.kept = KeptChanges(self)
        self.journal = Journal(self, self.timelines, self.meta_rows, self.isolation)
        self.trim_queue = TrimQueue(self, self.journal)
        self.held_versions = HeldVersions(self)
        self.bases = VersionBases({})  # as in the topology
        self.cluster_version = 0  # likewise
        self.links_dropped = 0  # how often tombstones of system timelines were dropped
        self.sink_bounds = SinkBounds(self)
        self.expiry = Expiry(self, self.sink_bounds, self.timelines, self.isolation)
        self.wipes = Wipes(self, self.trim_queue.note, self.isolation)
        self.summaries = BucketSummaries(self, self.expiry, self.timelines)
        self.on_touched, self.meta_rows.on_all_saved = self.journal.note, self.journal.meta_saved
        self.engine.before_commit = self._before_commit

    def replace_row(self, name: bytes, row: bytes) -> None:
        """Overwrite a row so that erasure rewrites the files with its earlier content: it goes by deletions."""
        was_half_written, self.is_half_written = self.is_half_written, True
        self.engine.delete(name)
        self.engine.put(name, row)
        self.is_half_written = was_half_written

    def _before_commit(self) -> None:
        try:
            self.versions.flush()
            self.trim_queue.write_row()
            self.journal.write_row()
        except Exception:
            self.isolation.is_on = False  # any read commits, so its timeline is not at fault
            self.is_half_written = True
            raise
