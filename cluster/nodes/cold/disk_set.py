"""The disks of one cold node: find, identify, format and replace them.

Only a disk's marker and the node's register (`disk_markers.py`) decide what the disk may be used for; `file_store.py`
handles the files. All methods block.
"""

from __future__ import annotations

import errno
import threading
from collections.abc import Callable, Sequence
from pathlib import Path

from ...base.support.system_entries import SYSTEM_ENTRIES
from ...errors import InvalidRequest, Unavailable
from ...model.messages.cold import DISK_ABSENT, DISK_FAILED, DISK_REPLACING, DISK_SERVES
from .disk import RETRY_AFTER_S, Disk
from .disk_lanes import report_progress
from .disk_markers import (
    ERASE,
    FILL,
    NOTHING,
    PARTIAL_MARKER,
    TAKE,
    Damaged,
    DiskMarker,
    DiskOwner,
    DiskSlot,
    first_register,
    new_disk_id,
    read_marker,
    read_register,
    write_marker,
    write_register,
)
from .file_system import FileSystem

FILLING = "its files are being copied from the other replicas"


class NotOurs(Exception):
    """The folder of a disk must not be used; the message gives the reason and a remedy."""


def disk_folders(folder: Path, disks: int, disk_dirs: Sequence[Path] | None = None) -> list[Path]:
    """Return the folder of each disk of a cold node, by ordinal.

    `folder`: the node's data folder, named after the node.

    `disk_dirs`: one for each disk, shared by the nodes of a machine; None for folders below `folder`.
    """
    if disk_dirs is None:
        return [folder / f"disk-{ordinal}" for ordinal in range(disks)]
    return [Path(place) / folder.name for place in disk_dirs]


class DiskSet:
    """Disks by ordinal. `on_failure(disk)`: called for each one that is taken out."""

    def __init__(
        self,
        folder: Path,
        disks: int,
        disk_dirs: Sequence[Path] | None,
        owner: DiskOwner,
        files: FileSystem,
        on_failure: Callable[[Disk], None],
    ) -> None:
        """Create the disks, unopened. `folder`: the node's data folder, for the register. Raises InvalidRequest."""
        if disks < 1:
            raise InvalidRequest(f"disks={disks}: pass 1 or more")
        if disk_dirs is not None and len(disk_dirs) != disks:
            raise InvalidRequest(
                f"disk_dirs names {len(disk_dirs)} folders, but there are {disks} disks: name each one"
            )
        self._folder = folder
        self._own_folders = disk_dirs is None
        self._owner = owner
        self._files = files
        self._on_failure = on_failure
        self._lock = threading.Lock()  # guards the register
        self._slots: list[DiskSlot] = []
        self.disks = [
            Disk(n, place, files, on_failure) for n, place in enumerate(disk_folders(folder, disks, disk_dirs))
        ]

    def __getitem__(self, ordinal: int) -> Disk:
        """Return the disk of an ordinal. Raises InvalidRequest."""
        if not 0 <= ordinal < len(self.disks):
            raise InvalidRequest(f"disk={ordinal}: this node has disks 0 to {len(self.disks) - 1}")
        return self.disks[ordinal]

    def begin(self, *, lost: bool) -> None:
        """Read the register, or create it. `lost`: as in `first_register`. Raises Unavailable, InvalidRequest."""
        try:
            slots = read_register(self._files, self._folder)
            if slots is None:
                folders = [disk.folder for disk in self.disks]
                self._files.make_folder(self._folder)
                slots = first_register(self._files, self._owner, folders, lost=lost)
                write_register(self._files, self._folder, slots)
        except Damaged as error:
            raise InvalidRequest(f"{error}: restore it from a copy, or remove it while all disks are mounted") from None
        except OSError as error:
            reason = f"can't keep the list of disks in {self._folder}: {error.strerror}"
            raise Unavailable(reason, retry_after_s=RETRY_AFTER_S) from error
        if len(slots) != len(self.disks):
            raise InvalidRequest(
                f"{self._folder} belongs to a node with {len(slots)} disks, the configuration has {len(self.disks)}: "
                "cold.disks can't change"
            )
        self._slots = slots

    def renew(self, ordinal: int) -> Disk:
        """Replace a disk's object: threads that hang in the old one keep its locks."""
        old = self[ordinal]
        fresh = Disk(ordinal, old.folder, self._files, self._on_failure)
        fresh.away = old.away
        fresh.free_bytes, fresh.size_bytes = old.free_bytes, old.size_bytes
        old.set_state(DISK_FAILED, "it was replaced by another disk")  # ends any work that still uses it
        self.disks[ordinal] = fresh
        return fresh

    def identify(self, disk: Disk) -> int:
        """Check that the disk is the node's own, and format it if that is pending.

        Returns the state in which it may be used: DISK_SERVES or DISK_REPLACING. Raises NotOurs, Damaged, OSError.
        """
        slot = self._slots[disk.ordinal]
        self._files.claim_disk(disk.folder, "")
        marker = read_marker(self._files, disk.folder)
        if slot.pending == ERASE:
            if marker is None or marker.disk_id != slot.disk_id:
                self._empty(disk)
                marker = None
        elif marker is not None:
            self._check_marker(disk, marker, slot)
        elif slot.pending == NOTHING:
            raise NotOurs(
                f"{disk.folder} has no marker of this disk: nothing is mounted there, or an empty disk. Mount the disk "
                f"and `timetier disk retry {self._owner.node} {disk.ordinal}`; if it is lost, "
                f"`timetier disk replace {self._owner.node} {disk.ordinal}`"
            )
        if marker is None:
            marker = self._format(disk, slot)
        if slot.pending != NOTHING or slot.disk_id != marker.disk_id:
            self._note(disk.ordinal, DiskSlot(marker.disk_id))
        self._require_in_service(disk)
        self._files.claim_disk(disk.folder, marker.disk_id)
        disk.marker = marker
        return DISK_REPLACING if marker.rebuilding else DISK_SERVES

    def admit(self, disk: Disk) -> int | None:
        """Identify a disk, and return the state that it may have as soon as its files are listed.

        Returns None if it must not be used; then its state is set, with the cause in `reason`.
        """
        try:
            return self.identify(disk)
        except NotOurs as error:
            disk.set_state(DISK_ABSENT, str(error))
        except Damaged as error:
            disk.set_state(DISK_FAILED, f"{error}: `timetier disk replace` formats and fills it again")
        except Unavailable as error:
            disk.set_state(DISK_FAILED, error.message)
        except OSError as error:
            disk.fail(f"I/O error: {error.strerror or error} (when it was opened)")
        return None

    def replace(self, ordinal: int, *, erase: bool) -> Disk:
        """Replace a disk by another one, which `identify` will format and mark for filling.

        `erase`: remove what is in its folder. Raises Unavailable; InvalidRequest if, without `erase`, the folder holds
        files or the disk serves.
        """
        disk = self[ordinal]
        if disk.state == DISK_SERVES and not erase:
            raise InvalidRequest(f"disk {ordinal} is in service: pass --erase to remove its files and copy them again")
        try:
            self._require_mount(disk)
            present = self._names(disk)
            if present and not erase:
                raise InvalidRequest(
                    f"{disk.folder} holds {len(present)} files, such as {present[0]}: pass --erase to remove them"
                )
            self._note(ordinal, DiskSlot(new_disk_id(), ERASE if erase else FILL))
        except NotOurs as error:
            raise InvalidRequest(str(error)) from None
        except OSError as error:
            cause = error.strerror or str(error)
            raise Unavailable(f"disk {ordinal} can't be replaced: {disk.folder}: {cause}") from error
        return self.renew(ordinal)

    def end_rebuild(self, disk: Disk) -> None:
        """Record durably that all files are there. Raises OSError."""
        assert disk.marker is not None, "a disk that is filled has a marker"
        marker = DiskMarker(*self._owner, disk.ordinal, disk.marker.disk_id, False)
        disk.check_mounted()
        write_marker(self._files, disk.folder, marker)
        disk.marker = marker

    # ------------------------------------------------------------ steps

    def _check_marker(self, disk: Disk, marker: DiskMarker, slot: DiskSlot) -> None:
        if not marker.is_of(self._owner, disk.ordinal):
            whose = f"disk {marker.ordinal} of {marker.node}"
            if marker.cluster_id != self._owner.cluster_id:
                whose += f" of the cluster {marker.cluster_id}"
            raise NotOurs(
                f"{disk.folder} is {whose}, not disk {disk.ordinal} of {self._owner.node}: mount the right one, or "
                "correct cold.disk_dirs"
            )
        if slot.disk_id not in ("", marker.disk_id) and slot.pending != TAKE:
            raise NotOurs(
                f"{disk.folder} is an earlier disk {disk.ordinal} of {self._owner.node}, which was replaced: mount the "
                f"right one, or `timetier disk replace {self._owner.node} {disk.ordinal} --erase`"
            )

    def _format(self, disk: Disk, slot: DiskSlot) -> DiskMarker:
        self._require_in_service(disk)
        self._require_mount(disk)
        self._files.make_folder(disk.folder)
        filling = slot.pending != TAKE
        if filling and (present := self._names(disk)):
            raise NotOurs(
                f"{disk.folder} is to be filled from the other replicas, but holds {len(present)} files, such as "
                f"{present[0]}: `timetier disk replace {self._owner.node} {disk.ordinal} --erase` removes them"
            )
        marker = DiskMarker(*self._owner, disk.ordinal, slot.disk_id, filling)
        write_marker(self._files, disk.folder, marker)
        self._files.sync_folder(disk.folder.parent)
        return marker

    def _require_mount(self, disk: Disk) -> None:
        """Raise NotOurs unless a folder that the operator named exists: it may be a mount point."""
        if not self._own_folders and not self._files.exists(disk.folder.parent):
            raise NotOurs(f"{disk.folder.parent} does not exist: mount a disk there, or correct cold.disk_dirs")

    def _names(self, disk: Disk) -> list[str]:
        """Return the files on the disk, except a marker half written before a crash, which the next one replaces."""
        try:
            names = self._files.list_files(disk.folder)
        except FileNotFoundError:
            return []
        return [name for name in names if name != PARTIAL_MARKER and not name.startswith(SYSTEM_ENTRIES)]

    def _empty(self, disk: Disk) -> None:
        for name in self._names(disk):
            self._require_in_service(disk)
            self._files.remove(disk.folder / name)

    @staticmethod
    def _require_in_service(disk: Disk) -> None:
        """Raise OSError once the disk was taken out or replaced, so that work that hung until then leaves it alone."""
        report_progress()
        if disk.state == DISK_FAILED:
            raise OSError(errno.ECANCELED, "it was taken out of service meanwhile")

    def _note(self, ordinal: int, slot: DiskSlot) -> None:
        with self._lock:
            slots = list(self._slots)
            slots[ordinal] = slot
            write_register(self._files, self._folder, slots)
            self._slots = slots
