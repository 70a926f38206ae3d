"""The handlers that issue and follow links. Their docstrings appear in the OpenAPI document.

A link is a derived token without any verb, which names one item. So it ends as other derived tokens do.
"""

from __future__ import annotations

from aiohttp import web
from msgspec import UNSET
from msgspec.structs import replace

from ....errors import Unauthorized
from ....model.keys import owner_bytes, split_item_key, table_bytes
from ...client.arguments import item_address
from ..schema import types
from ..schema.names import joined, time_of
from .derived_tokens import sign
from .downloads import item_response
from .file_names import content_disposition, default_name
from .issuing import derive
from .requests import Request
from .rights import DerivedRights, LinkedItem, check_subject
from .scoped import open_table


async def issue_link(request: Request) -> types.IssuedLink:
    """Issue a short-lived link to one item, which needs no token.

    Your token also needs the right to read the item. The item need not exist yet.
    """
    asked: types.LinkBody = request.body
    owner, item_id = (
        owner_bytes(joined("owner", asked.owner, asked.owner_base64)),
        joined("id", asked.id, asked.id_base64, b""),
    )
    request.rights.require(asked.table, "read", [owner])
    if asked.subject is not UNSET:
        check_subject(asked.subject)
    raw, policy = table_bytes(asked.table), open_table(request.store, request.rights, asked.table).policy
    _, key = item_address(raw, request.store.buckets, (owner, time_of(asked.timestamp), item_id), policy.per_second)
    rights = await derive(
        request,
        asked,
        subject=asked.subject or "",
        tables=(asked.table,),
        verbs=(),
        owners=(owner,),
        link=LinkedItem(split_item_key(key)[0], item_id, (asked.content_type or "").strip()),
        filename=asked.filename or "",
    )
    if rates := await request.token_cache.rates_of(request.rights, rights.subject, is_fresh=True):
        rights = replace(  # the link may outlive the token that has them
            rights,
            requests_per_s=rights.requests_per_s or rates.requests_per_s,
            bytes_per_s=rights.bytes_per_s or rates.bytes_per_s,
        )
    assert rights.expires is not None
    return types.IssuedLink(f"/v1/links/{sign(rights, request.rights)}", rights.expires)


async def get_link(request: Request) -> web.StreamResponse:
    """Read the value that a link stands for as the response body.

    With `Range`, only a part.
    """
    rights = request.rights
    if not isinstance(rights, DerivedRights) or rights.link is None:
        raise Unauthorized("this is a token, not a link: POST /v1/links makes one")
    table = open_table(request.store, rights, rights.tables[0])
    response = await item_response(request, table, (rights.owners[0], rights.link.timestamp, rights.link.id))
    if response.status != 304:
        name = rights.filename or default_name(table.name, rights.link.timestamp, rights.link.content_type)
        response.headers["Content-Disposition"] = content_disposition(name)
        if rights.link.content_type:
            response.headers["Content-Type"] = rights.link.content_type
    return response
