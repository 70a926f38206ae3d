"""The name under which a browser saves the value of a link (*pure*). Without one it would take the link's secret."""

from __future__ import annotations

import re
from urllib.parse import quote

# Only known types get an extension, since whoever has uploaded a value may have chosen its type: `image/exe`.
_EXTENSIONS = {
    **{f"image/{name}": f".{name}" for name in ("png", "gif", "webp", "avif", "heic", "bmp", "tiff")},
    **{f"video/{name}": f".{name}" for name in ("mp4", "webm", "mpeg")},
    **{f"audio/{name}": f".{name}" for name in ("webm", "ogg", "wav", "flac", "aac", "opus")},
    "image/jpeg": ".jpg",
    "video/ogg": ".ogv",
    "video/quicktime": ".mov",
    "audio/mpeg": ".mp3",
    "audio/mp4": ".m4a",
}
_UNSAFE = re.compile(r"[/\\\x00-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]")  # folders, controls, direction of text
_NOT_PLAIN = re.compile(r"[^\w .()+-]", re.ASCII)


def default_name(table: str, timestamp: int, content_type: str) -> str:
    extension = _EXTENSIONS.get(content_type.partition(";")[0].strip().lower(), "")
    return f"{table.replace('.', '_')}-{timestamp}{extension}"


def content_disposition(name: str) -> str:
    """Return the header of a download with this name, which may be any text (RFC 6266)."""
    name = _UNSAFE.sub("_", name)
    plain = _NOT_PLAIN.sub("_", name)
    return f'attachment; filename="{plain}"' + ("" if plain == name else f"; filename*=UTF-8''{quote(name)}")
