"""The cold node: its disks and files, and their repair. The format of the files is in `blocks/`.

Read `service.py` first, which dispatches the messages, then `file_store.py`, which reads and writes the files.
`base_service.py` has what it shares with the node of an object store. `newest_rows.py` serves a batch of first reads.
`context.py` has what the parts of a node with disks share.

- Disks: `disk.py`, `disk_set.py`, `disk_markers.py`, `disk_lanes.py` (their threads), `disk_manager.py` (failures).
- System calls: `file_system.py`, and `own_files.py`, which keeps them within the node's own folders.
- Damage: `scrubber.py` finds it, `repair_queue.py` keeps it, `repair.py` restores the bytes, `rebuild.py` a whole disk.
- In an object store: `object_service.py`, `object_files.py`, `uploads.py` (new files), `object_scrubber.py`.
"""
