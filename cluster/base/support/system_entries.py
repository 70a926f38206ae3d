"""What a file system or a desktop leaves in a folder, above all in the root of a disk (*pure*)."""

from __future__ import annotations

SYSTEM_ENTRIES = ("lost+found", "aquota.", ".")
"""How their names begin. They are no data: a folder with nothing else is empty, and nothing removes them."""
