"""What a timeline contains, and how that is encoded. All tiers and the client share these pure modules.

- Items: `packed_items.py`; large values: `heads.py`.
- Deleted spans: `deleted_spans.py`. Protection against late and repeated writes: `fences.py`, `id_kinds.py`.
- What the receipt of a `work.key` also has: `holds.py`, `extents.py`.
- The store's own timelines: `internal.py`, and which of them a backup has: `backed_up.py`. The rows of one:
  `revocation_rows.py`.
- Times as callers give them: `times.py`.
- Versions after a restore: `version_bases.py`.
- Summaries: `digest_parts.py` for comparing replicas, `ages.py` for counting data by age.
"""
