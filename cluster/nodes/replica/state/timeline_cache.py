"""The timelines in a replica's memory: one object for each, loaded when needed and evicted when idle (*pure*)."""

from __future__ import annotations

import itertools
from collections import OrderedDict, deque
from collections.abc import Callable, Iterator, Sequence, Set

from ....errors import InvalidRequest
from ....model.keys import bucket_of, has_right_bucket, have_right_buckets, is_system
from ....model.messages import NO_BOOT_ID, Ballot
from . import loops
from .held_messages import HeldMessages
from .isolation import Isolation
from .meta_rows import MetaRows
from .replica_state import ReplicaState
from .rows import TimelineMeta, meta_key
from .timeline import NOT_NOTED, Timeline
from .version_cache import DIRTY

TIMELINES_PER_SLICE = 1_000
MAX_UNFLUSHED = 250  # timelines that an eviction passes over because their state is not durable

_NO_META_ROW = TimelineMeta().encode()
_NEVER: Ballot = (1 << 63, NO_BOOT_ID)  # above all that are proposed, and more than a meta row can hold


class Timelines(OrderedDict[bytes, Timeline]):
    """Timelines by key, the least recently used one first.

    Scanning all of them takes 100 ms and more, too long for each batch of buckets that leaves the group. So
    while buckets move, the keys are kept by bucket, too. Entering those of the timelines that are already in memory
    takes as long: `sort` does it in slices, before the first batch leaves. `_keys`, `_unsorted`: what is entered, and
    what is not.
    """

    def __init__(self) -> None:
        super().__init__()
        self._is_by_bucket = False
        self._keys: dict[bytes, dict[bytes, None]] = {}
        self._unsorted: list[bytes] = []

    def __setitem__(self, key: bytes, timeline: Timeline) -> None:
        if self._is_by_bucket:
            self._enter(key)
        super().__setitem__(key, timeline)

    def __delitem__(self, key: bytes) -> None:
        super().__delitem__(key)
        if self._is_by_bucket:
            keys = self._keys.get(key[:4], {})
            keys.pop(key, None)
            if not keys:
                self._keys.pop(key[:4], None)

    def index_by_bucket(self, is_wanted: bool) -> None:
        """Start or stop keeping the keys by bucket, for repeated calls of `of_buckets`."""
        if not is_wanted:
            self._unsorted = []
        elif not self._is_by_bucket:
            self._keys, self._unsorted = {}, list(dict.keys(self))
        self._is_by_bucket = is_wanted

    def sort(self, count: int = TIMELINES_PER_SLICE) -> bool:
        """Index the keys of `count` timelines, or free as many once the index is unused. True if there are more."""
        if not self._is_by_bucket:
            for _ in range(min(count, len(self._keys))):
                self._keys.popitem()
            return bool(self._keys)
        for key in self._unsorted[-count:]:
            if key in self:
                self._enter(key)
        del self._unsorted[-count:]
        return bool(self._unsorted)

    def of_buckets(self, prefixes: Set[bytes]) -> list[Timeline]:
        """Return the timelines whose keys begin with one of these buckets (`bucket_prefix`)."""
        self.index_by_bucket(True)
        self.sort(len(self._unsorted))
        return [self[key] for prefix in sorted(self._keys.keys() & prefixes) for key in self._keys[prefix]]

    def _enter(self, key: bytes) -> None:
        self._keys.setdefault(key[:4], {})[key] = None


class TimelineCache:
    """Finds, loads and evicts timelines."""

    def __init__(self, core: ReplicaState, isolation: Isolation, meta_rows: MetaRows, held: HeldMessages) -> None:
        self._core, self._engine, self._versions = core, core.engine, core.versions
        self._isolation, self._meta_rows, self._held = isolation, meta_rows, held
        isolation.drop_relearned, isolation.drop = self._drop_relearned, self._drop
        self.served = Timelines()  # of the owned buckets
        self._guests: dict[bytes, Timeline] = {}  # of the coming buckets
        self.relearned: dict[bytes, Timeline] = {}  # lost ones that are being copied from peers
        self.relearned_bytes = 0  # that peers have sent of these
        self.eviction_batch = 0  # the engine batch that must be durable before more timelines can leave
        # Ends what is in progress on the timelines in memory that go into quarantine with a key.
        self.on_quarantine: Callable[[bytes, list[Timeline]], None] = lambda _key, _timelines: None

    def of(self, key: bytes) -> Timeline:
        """Return the state of a timeline, from memory or from the engine. Unknown timelines are empty.

        Raises InvalidRequest for bytes that are no timeline key of this cluster: their rows would lie among those of
        other timelines. Raises Unavailable for a timeline in quarantine.
        """
        found = self.served.get(key)
        if found is None:
            if not has_right_bucket(key, self._core.buckets):
                raise InvalidRequest(f"invalid timeline key {key!r}: its bucket does not match its table and owner")
            if int.from_bytes(key[:4], "big") not in self._core.owned:
                return self._foreign(key)
            found = self._load(key)
            self.served[key] = found
        else:
            self.served.move_to_end(key)
        return found

    def _foreign(self, key: bytes) -> Timeline:
        """Return a timeline that this replica does not serve. It is kept apart, out of reach of writes and peers."""
        found = self._guests.get(key)
        if found is None:
            found = self._load(key, is_kept=False)
            if int.from_bytes(key[:4], "big") in self._core.coming:
                self._guests[key] = found
        return found

    def read_only(self, key: bytes) -> Timeline:
        """Return a timeline to read from in this step only: if it is not in memory, it is read but not cached."""
        return self.served.get(key) or self._guests.get(key) or self._load(key, is_kept=False)

    def last_wipe(self, key: bytes) -> int:
        """Return `wiped` of a timeline; 0 if this replica does not serve it, or it goes into quarantine."""
        try:
            return self.read_only(key).wiped if bucket_of(key) in self._core.owned else 0
        except Exception as error:
            self._isolation.isolate(key, error)
            return 0

    def even_in_quarantine(self, key: bytes) -> Timeline:
        """Do the same as `read_only`. A timeline in quarantine is read as the next start would find it."""
        if found := self.served.get(key) or self._guests.get(key) or self.relearned.get(key):
            return found
        (timeline,) = self._meta_rows.read([key], [self._engine.get(meta_key(key)) or _NO_META_ROW], is_kept=False)
        timeline.last_write_batch = self._engine.commit()
        return timeline

    def to_relearn(self, key: bytes) -> Timeline:
        """Return the one object of a lost timeline, which only entries and states of peers can reach."""
        if key not in self.relearned:
            timeline = self.relearned[key] = self.even_in_quarantine(key)
            timeline.digest = self._versions.digest(b"lost" + key)  # an entry of the version cache would be a vote
        return self.relearned[key]

    def to_catch_up(self, key: bytes) -> Timeline:
        """Do the same as `of`, also for one that is being relearned."""
        return self.relearned.get(key) or self.of(key)

    def note_copied(self, key: bytes, size: int) -> None:
        """Count bytes of a timeline that a peer has sent."""
        self._core.counters.add("catch_up_bytes", size)
        if key in self.relearned:
            self.relearned_bytes += size

    def read_absent(self, keys: Sequence[bytes]) -> list[Timeline]:
        """Do the same as `read_only` for many timelines; skip those that `load` would skip, and all after an error."""
        return self._read_unkept(self._absent(keys))

    def _read_unkept(self, absent: list[bytes]) -> list[Timeline]:
        try:
            rows = self._engine.get_many(list(map(meta_key, absent)))
            return self._meta_rows.read(absent, [row or _NO_META_ROW for row in rows], is_kept=False) if absent else []
        except Exception as error:
            if not self._isolation.can_isolate(error):
                raise
            return []  # they are read again one by one, to find the timeline that fails

    def guests(self) -> list[Timeline]:
        """Return the timelines in memory that are being copied from another group."""
        return list(self._guests.values())

    def find_all(self, keys: list[bytes]) -> list[Timeline | None]:
        """Return timelines for a step to work on, loaded if necessary; None for those that `load` skips."""
        timelines = self.served
        found: list[Timeline | None] = loops.find(timelines, keys)
        is_complete = all(found)
        if not is_complete:
            self.load(keys)
            found = loops.find(timelines, keys)
            is_complete = all(found)
        if 2 * len(timelines) > self._core.settings.timelines_in_memory:  # the order of use matters only near the limit
            deque(map(timelines.move_to_end, keys if is_complete else filter(timelines.__contains__, keys)), 0)
        return found

    def chosen_of(self, keys: Sequence[bytes]) -> list[int]:
        """Return the last chosen entry of each timeline, by memory and meta rows, without loading any into memory.

        Too low where a meta row was lost in a crash and the timeline has not been loaded since; see `journal.py`.
        """
        found: list[int] = loops.chosen_of(loops.find(self.served, list(keys)))
        if -1 in found:
            absent = [index for index, chosen in enumerate(found) if chosen < 0]
            rows = self._engine.get_many([meta_key(keys[index]) for index in absent])
            for index, row in zip(absent, rows, strict=True):
                found[index] = TimelineMeta.decode(row).chosen if row else 0
        return found

    def owned(self, key: bytes) -> Timeline:
        """Return a timeline that a peer names, like `of`. Raises InvalidRequest also for other groups' ones."""
        found = self.served.get(key)
        if found is not None:
            self.served.move_to_end(key)
            return found
        if int.from_bytes(key[:4], "big") not in self._core.owned:
            raise InvalidRequest(f"timeline {key!r} belongs to another group")
        return self.of(key)

    def load(self, keys: Sequence[bytes]) -> None:
        """Load timelines into memory before a step works on them; skip those that `of` would not keep.

        Loaded one by one, each would make the engine commit what the step has written so far, and read. Every timeline
        with any state has a meta row: those without are new.
        """
        absent = self._absent(keys)
        if not absent:
            return
        meta_rows = self._engine.get_many(list(map(meta_key, absent)))
        if None in meta_rows:
            others = [key for key, meta_row in zip(absent, meta_rows, strict=True) if meta_row is None]
            self._begin(list(itertools.compress(others, have_right_buckets(others, self._core.buckets))))
            absent = [key for key, meta_row in zip(absent, meta_rows, strict=True) if meta_row is not None]
        try:
            loaded = self._meta_rows.read(absent, [meta_row for meta_row in meta_rows if meta_row is not None])
            self._keep(loaded)
            self.served.update(zip(absent, loaded, strict=True))
        except Exception as error:
            if not self._isolation.can_isolate(error):
                raise
            for key in absent:  # they are loaded again one by one, to find the timeline that fails
                self._meta_rows.unsaved.pop(key, None)

    def recall_versions(self, keys: Sequence[bytes]) -> None:
        """Have the version cache know the timelines that `load` would read, without keeping them in memory."""
        core = self._core
        absent = self._absent(keys) if core.copied_batch <= core.durable else []  # else they would wait for a flush
        clean = self._versions.clean_versions(list(map(self._versions.digest, absent)))
        found = self._read_unkept([key for key, version in zip(absent, clean, strict=True) if version == DIRTY])
        self._versions.changed += [timeline for timeline in found if timeline.chosen]  # others may have invalid keys
        self._versions.flush()

    def _absent(self, keys: Sequence[bytes]) -> list[bytes]:
        """Return those of some timelines that this replica serves, and that are neither in memory nor in quarantine."""
        owned, known, quarantine = self._core.owned, self.served, self._core.quarantine
        absent = [key for key in dict.fromkeys(keys) if key not in known and int.from_bytes(key[:4], "big") in owned]
        return list(itertools.filterfalse(quarantine.covers, absent)) if quarantine.has_timelines else absent

    def _begin(self, keys: list[bytes]) -> None:
        """Create timelines in memory for which this replica has no state."""
        begun: list[Timeline] = loops.begin(keys, list(map(self._versions.digest, keys)))
        self.served.update(zip(keys, begun, strict=True))
        self._versions.changed += begun

    def _keep(self, timelines: list[Timeline]) -> None:
        """Make timelines that were just read the one object of each."""
        if self._core.copied_batch:
            for timeline in timelines:
                timeline.last_write_batch = self._core.copied_batch
        # The rows were read back from disk, but may not have been fsync'd before this process began.
        self._versions.changed += timelines

    def holds(self, key: bytes) -> bool:
        """Return whether a timeline is in memory."""
        return key in self.served

    def peek(self, key: bytes) -> Timeline | None:
        """Return a timeline if it is in memory, without any side effect."""
        return self.served.get(key)

    def peek_all(self, keys: Sequence[bytes]) -> list[Timeline | None]:
        """Do the same as `peek` for many timelines."""
        found: list[Timeline | None] = loops.find(self.served, list(keys))
        return found

    def occupied(self) -> Iterator[bytes]:
        """Return the keys of timelines with an open proposal or a waiting request."""
        return (timeline.key for timeline in self.served.values() if timeline.is_occupied)

    def in_memory(self) -> int:
        """Return the number of timelines held in memory."""
        return len(self.served)

    def _load(self, key: bytes, *, is_kept: bool = True) -> Timeline:
        """Read a timeline from the engine. `is_kept`: it is about to be the one object for this timeline."""
        self._core.quarantine.require_free(key)
        try:
            row = self._engine.get(meta_key(key))
            (timeline,) = self._meta_rows.read([key], [_NO_META_ROW if row is None else row], is_kept=is_kept)
            if is_kept:
                self._keep([timeline])
                if row is None and (timeline.chosen or timeline.record is not None):
                    self._meta_rows.unsaved[key] = timeline
            return timeline
        except Exception as error:
            self._isolation.isolate(key, error)
            self._core.quarantine.require_free(key)
            raise

    def shrink(self) -> None:
        """Evict idle timelines beyond the limit, least recently used first; keep busy ones, however many they are.

        Called between steps only: within a step, two objects for one timeline could each hold half of its state.
        """
        surplus = len(self.served) - self._core.settings.timelines_in_memory
        if surplus <= 0:
            return
        leaving = list(itertools.islice(self._evictable(), surplus))
        self._meta_rows.save_many([timeline for timeline in leaving if timeline.key in self._meta_rows.unsaved])
        for timeline in leaving:
            if timeline.key in self.served:  # else its meta row has failed
                self.evict(timeline)

    def _evictable(self) -> Iterator[Timeline]:
        """Yield the idle timelines whose state is durable. If many others only lack a flush, ask for one, and stop.

        A replica that copies from its peers owes nobody an answer, so nothing else would make it flush.
        """
        unflushed = 0
        for timeline in self.served.values():
            if timeline.busy:
                continue
            if timeline.last_write_batch <= self._core.durable:
                yield timeline
            elif (unflushed := unflushed + 1) >= MAX_UNFLUSHED:
                self.eviction_batch = timeline.last_write_batch
                return

    def evict(self, timeline: Timeline) -> None:
        """Drop a timeline or a guest from memory. Nothing may be in progress on it."""
        if timeline.key in self._meta_rows.unsaved:
            self._meta_rows.save(timeline)
        self._held.drop(timeline)
        self._core.ids.forget(timeline)
        timeline.record = None  # shows holders of this object that it is outdated
        del (self._guests if timeline.key in self._guests else self.served)[timeline.key]

    def _drop_relearned(self, key: bytes) -> bool:
        """Drop a timeline without a meta row if it is being relearned. Return whether it was."""
        if was_relearned := key in self.relearned:
            del self.relearned[key]
            self._meta_rows.unsaved.pop(key, None)
        return was_relearned

    def _drop(self, failed: bytes, added: bytes) -> None:
        """Drop without meta rows what goes into quarantine with `added`.

        Accept batches may keep it, but can't use it.
        """
        if is_system(added):
            keys = [key for key in itertools.chain(dict.keys(self.served), self._guests) if key[:4] == added[:4]]
        else:
            keys = [added]
        found = [timeline for key in keys if (timeline := self.served.get(key) or self._guests.get(key))]
        self.on_quarantine(added, found)
        self._meta_rows.unsaved.pop(failed, None)  # also if it failed while it was loaded
        for timeline in found:
            self._meta_rows.unsaved.pop(timeline.key, None)
            self.evict(timeline)
            timeline.promised, timeline.accepted, timeline.noted = _NEVER, _NEVER, NOT_NOTED
        self._versions.changed += found  # with something accepted they are dirty in the version cache
