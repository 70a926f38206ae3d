"""Planted bugs of cold groups in an object store."""

from __future__ import annotations

from .planting import Bug, Edit

BUGS = [
    # ---- the node
    Bug(
        "object linked unread",
        "a file counts as stored when it has been read back",
        [Edit("ObjectFiles.write", "if await self._has(file, len(data), crc):", "if True:")],
        plans="objects",
        schedule="test_a_put_that_stores_other_bytes_is_not_confirmed",
    ),
    Bug(
        "object missing for any error",
        "only the answer 'no such key' means that a file is missing",
        [Edit("ObjectFiles.read", "except NoSuchKey:", "except Exception:")],
        plans="store outages",
    ),
    Bug(
        "objects of a joined read confused",
        "each block of a joined read gets its own bytes",
        [Edit("ObjectFiles._read_run", "data[offset - start : offset - start + length]", "data[:length]")],
        plans="objects",
    ),
    Bug(
        "object store asked throughout an outage",
        "after some failures a node lets only a few requests through",
        [Edit("GuardedStore._admit", "streak.failures >= _BREAKER_FAILURES", "False")],
        plans="store outages",
    ),
    Bug(
        "object store not named as the cause",
        "a read that fails for the object store says so",
        [Edit("BlockReader._why_late", "if attempt.trouble:", "if False:")],
        plans="store outages",
    ),
    # ---- the sink
    Bug(
        "objects never compared with links",
        "files that have turned up late are looked for on a schedule",
        [Edit("GarbageCollector._may_have_leaks", "return is_due and", "return False and")],
        plans="objects",
        schedule="test_a_put_in_doubt_is_looked_for_once_and_any_other_leak_weekly",
    ),
    Bug(
        "object removed in the wrong folder",
        "a dead file leaves the object store",
        [Edit("ObjectFiles.remove", "self._key(file)", "file")],
        plans="objects",
    ),
    Bug(
        "objects left behind by a move",
        "a move ends when the old prefix has no file",
        [
            Edit(
                "_BlockMover._check_leaving_groups",
                "left = {name: left[name] for name in",
                "left = {n: 0 for n in [] and",
            )
        ],
        plans="store moves",
    ),
    # ---- the owner
    Bug(
        "objects of a copied folder's original",
        "only a cluster with the recorded folders owns the prefix",
        [Edit("_matches", "old == new != ''", "new != ''")],
        plans="owners",
    ),
    Bug(
        "objects of another cluster claimed",
        "a run claims only a prefix that is its cluster's, or empty",
        [Edit("claim_prefix", "if not (adopt or markers.is_vacant):", "if False:")],
        plans="owners",
    ),
    Bug(
        "objects changed after an adoption",
        "a node reads the markers before each write and removal",
        [Edit("require_owner", "marker.token not in tokens", "False")],
        plans="owners",
    ),
    Bug(
        "objects shared with a clone",
        "each run advances the token, so that a clone's gets old",
        [Edit("claim_prefix", "[view.random.randbytes(16).hex(), *seen, *last.tokens]", "last.tokens or ['first']")],
        plans="owners",
    ),
]
