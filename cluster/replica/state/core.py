"""What the parts of a replica share: its state, and the records kept about it for the sink and for peers."""

from __future__ import annotations

from typing import Any

from ...timelines.version_bases import VersionBases
from .bucket_summaries import BucketSummaries
from .expiry import Expiry
from .held_tails import HeldTails
from .held_versions import HeldVersions
from .journal import Journal
from .kept_changes import KeptChanges
from .log_archive import LogArchive
from .replica_state import ReplicaState
from .sink_bounds import SinkBounds
from .staging import Staging
from .trim_queue import TrimQueue
from .wipes import Wipes


class Core(ReplicaState):
    """`ReplicaState` with its records on disk. Each is updated in the same batch as the change that it describes."""

    def __init__(self, **arguments: Any) -> None:
        """Take the same arguments as `ReplicaState`."""
        super().__init__(**arguments)
        self.staging = Staging(self)  # first: the others may read rows
        self.tails = HeldTails(self)
        self.archive = LogArchive(self)
        self.kept = KeptChanges(self)
        self.journal = Journal(self)
        self.trim_queue = TrimQueue(self, self.journal)
        self.held_versions = HeldVersions(self)
        self.bases = VersionBases({})  # as in the topology
        self.cluster_version = 0  # likewise
        self.links_dropped = 0  # how often tombstones of system timelines were dropped
        self.sink_bounds = SinkBounds(self)
        self.expiry = Expiry(self, self.sink_bounds)
        self.wipes = Wipes(self, self.trim_queue.note)
        self.summaries = BucketSummaries(self, self.expiry)
        self.on_touched, self.on_meta_saved = self.journal.note, self.journal.meta_saved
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
            self.isolates_errors, self.is_half_written = (
                False,
                True,
            )  # any read commits, so its timeline is not at fault
            raise
