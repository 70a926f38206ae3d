"""The table of routes, which drives both request routing and the OpenAPI document.

To add a route, define its types in `schema/types.py` and its handler in `handlers.py`. Then add a row here and a call
to `test_rights.py`. Fixed segments and parameters must alternate in the path. A handler that writes items must first
call `time_checks.check_times`, and `value_checks.check_value` for each value.
"""

from __future__ import annotations

from functools import cache
from typing import Any

from ....access.consumers.group_calls import Lease, NotesPage, Renewal
from ..schema import consumers as g
from ..schema import events as e
from ..schema import types as t
from . import consumers as c
from . import handlers as h
from .events import get_watch, post_watch
from .issuing import issue_token, revoke_subject
from .links import get_link, issue_link
from .openapi import document
from .requests import Request, Route

_TABLE = "/tables/{table}"
_OWNER = _TABLE + "/owners/{owner}"
_ITEMS = _OWNER + "/items"
_ITEM = _ITEMS + "/{timestamp}"
_GROUP = _TABLE + "/consumers/{group}"
_EVENTS = e.Start | list[e.Change]


async def get_openapi(request: Request) -> dict[str, Any]:
    """Return the OpenAPI description of this API."""
    return _document()


@cache
def _document() -> dict[str, Any]:
    return document(ROUTES)


# fmt: off
ROUTES = (
    Route("GET", "/openapi.json", "getOpenapi", None, get_openapi, dict),
    Route("GET", "/token", "getToken", None, h.get_token, t.TokenFacts),
    Route("POST", "/tokens", "issueToken", "issue", issue_token, t.IssuedToken, body=t.IssueBody),
    Route("POST", "/tokens/-/revoke", "revokeSubject", "issue", revoke_subject, t.RevokedSubject,
          body=t.RevokeBody, revokes=True),
    Route("POST", "/links", "issueLink", "issue", issue_link, t.IssuedLink, body=t.LinkBody),
    Route("GET", "/links/{link}", "getLink", None, get_link, bytes, conditional=True),
    Route("DELETE", "/owners/{owner}", "eraseOwner", "delete", h.erase_owner, t.ErasedOwner, query=t.EraseQuery),
    Route("GET", "/tables", "listTables", "list", h.list_tables, t.Tables),
    Route("GET", "/table-names", "listTableNames", "list", h.list_table_names, t.TableNames),
    Route("DELETE", _TABLE, "dropTable", "delete", h.drop_table, t.DroppedTable),
    Route("GET", _TABLE + "/owners", "listOwners", "list", h.list_owners, t.OwnersPage, query=t.OwnersQuery),
    Route("GET", _TABLE + "/changes", "listChanges", "list", c.list_changes, t.ChangesPage, query=t.ChangesQuery),
    Route("DELETE", _OWNER, "deleteTimeline", "delete", h.delete_timeline, t.Written, query=t.OwnerQuery, writes=True),
    Route("GET", _OWNER + "/count", "countItems", "read", h.count_items, t.Count, query=t.CountQuery),
    Route("GET", _ITEMS, "getPage", "read", h.get_page, t.Page, query=t.PageQuery, conditional=True),
    Route("POST", _ITEMS, "appendItem", "append", h.append_item, t.Appended,
          query=t.AppendQuery, body=bytes, writes=True),
    Route("DELETE", _ITEMS, "deleteRange", "delete", h.delete_range, t.Written, query=t.DeleteRangeQuery, writes=True),
    Route("GET", _ITEM, "getItem", "read", h.get_item, bytes, query=t.ItemQuery, conditional=True),
    Route("PUT", _ITEM, "putItem", "write", h.put_item, t.Written, query=t.PutQuery, body=bytes, writes=True),
    Route("DELETE", _ITEM, "deleteItem", "delete", h.delete_item, t.Written, query=t.ItemWriteQuery, writes=True),
    Route("POST", _ITEM + "/pop", "popItem", "delete", h.pop_item, t.Popped, query=t.PopQuery),
    Route("POST", _OWNER + "/batch", "applyBatch", "append", h.apply_batch, t.Applied,
          query=t.BatchQuery, body=t.BatchBody, writes=True),
    Route("POST", _TABLE + "/put", "putMany", "write", h.put_many, t.Versions,
          query=t.WriteManyQuery, body=t.PutBody, writes=True),
    Route("POST", _TABLE + "/batch-size", "agreeOnBatchSize", "write", h.agree_on_batch_size, t.BatchSize,
          body=t.BatchSize),
    Route("POST", _TABLE + "/append", "appendMany", "append", h.append_many, t.AppendedMany,
          query=t.WriteManyQuery, body=t.AppendBody, writes=True),
    Route("POST", _TABLE + "/delete", "deleteMany", "delete", h.delete_many, t.Versions, body=t.KeysBody, writes=True),
    Route("POST", _TABLE + "/get", "getMany", "read", h.get_many, t.Items, query=t.ValuesQuery, body=t.KeysBody),
    Route("POST", _TABLE + "/timelines", "getPages", "read", h.get_pages, t.Pages,
          query=t.ValuesQuery, body=t.TimelinesBody),
    Route("POST", _TABLE + "/aggregate", "aggregate", "read", h.aggregate, t.Periods, body=t.AggregateBody),
    Route("GET", _TABLE + "/feed", "getFeed", "read", h.get_feed, t.Feed, query=t.FeedQuery),
    Route("POST", _TABLE + "/feed", "postFeed", "read", h.post_feed, t.Feed, query=t.ValuesQuery, body=t.FeedBody),
    Route("GET", _TABLE + "/watch", "getWatch", "read", get_watch, _EVENTS, query=e.WatchQuery, stream=True),
    Route("POST", _TABLE + "/watch", "postWatch", "read", post_watch, _EVENTS,
          query=t.ValuesQuery, body=e.WatchBody, stream=True),
    Route("POST", _GROUP + "/lease", "renewLease", "consume", c.renew_lease, Lease, body=Renewal),
    Route("GET", _GROUP + "/bell", "awaitBell", "consume", c.await_bell, g.Bell, query=g.BellQuery),
    Route("POST", _GROUP + "/changes", "listShareChanges", "consume", c.list_share_changes, t.ChangesPage,
          body=g.ShareChangesBody),
    Route("POST", _GROUP + "/notes", "listNotes", "consume", c.list_notes, NotesPage, body=g.NotesBody),
    Route("POST", _GROUP + "/work", "readWork", "consume", c.read_work, g.Portions, body=g.WorkBody),
    Route("POST", _GROUP + "/spans", "getLaterSpans", "consume", c.get_later_spans, g.Spans, body=g.SpansBody),
    Route("POST", _GROUP + "/progress", "saveProgress", "consume", c.save_progress, g.Saved, body=g.ProgressBody),
)
# fmt: on
