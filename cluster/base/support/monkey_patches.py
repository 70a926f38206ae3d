"""Libraries that replace parts of Python under a running program: freezegun its clocks, and gevent its threads."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any

from ...errors import InvalidRequest

_PACKAGE = __name__.partition(".")[0]
_EXEMPT = (f"{_PACKAGE}.cluster.", f"{_PACKAGE}.local_store.", f"{_PACKAGE}.actors.")
_MARK = f"exempts_{_PACKAGE}"


def keep_real_time() -> None:
    """Exempt this package from freezegun, if that is imported: no time-out would end, and a later date expire data.

    freezegun's own setting for that comes too late for a `freeze_time` that exists already, such as a test's decorator.
    Raises InvalidRequest if a freezegun that works in another way has frozen the time.
    """
    api: Any = sys.modules.get("freezegun.api")
    if api is None or hasattr(api, _MARK):
        return
    if not (hasattr(api, "_should_use_real_time") and hasattr(api, "call_stack_inspection_limit")):
        if sys.modules["time"].monotonic.__module__ == api.__name__:
            raise InvalidRequest("this version of freezegun stops TimeTier's time-outs: call it outside freeze_time()")
        return
    is_ignored = api._should_use_real_time

    def should_use_real_time() -> bool:
        caller = sys._getframe(1).f_back  # of the clock that asks
        return bool((caller and str(caller.f_globals.get("__name__")).startswith(_EXEMPT)) or is_ignored())

    setattr(api, _MARK, True)
    api._should_use_real_time = should_use_real_time
    api.call_stack_inspection_limit += bool(api.call_stack_inspection_limit)  # for the frame above


def refuse_frozen_loop(loop_time: Callable[[], float]) -> None:
    """Raise InvalidRequest if freezegun has stopped the clock of the program's own event loop."""
    api: Any = sys.modules.get("freezegun.api")
    if getattr(api, "tick_flags", [])[-1:] == [False] and loop_time() == loop_time() == api._get_fake_monotonic():
        raise InvalidRequest("freezegun has stopped this event loop's clock: use freeze_time(..., real_asyncio=True)")


def has_green_threads() -> bool:
    """Return whether gevent has replaced threads. All are then one to asyncio, which runs only one loop in it."""
    monkey: Any = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched("threading"))
