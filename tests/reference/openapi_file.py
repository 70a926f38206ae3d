"""The gateway's OpenAPI document, as a file of the manual."""

from __future__ import annotations

import json

from timetier.cluster.api.http.gateway import openapi
from timetier.cluster.api.http.gateway.routes import ROUTES

from . import routes

PAGE = routes.PAGE.with_name("openapi.json")


def page() -> str:
    """Return the text of the file."""
    return json.dumps(openapi.document(ROUTES), indent=1, ensure_ascii=False) + "\n"
