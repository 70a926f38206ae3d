"""The API reference is up to date, and explains every public call and argument."""

from __future__ import annotations

import timetier
from api_reference import CLASSES, FUNCTIONS, PAGE, arguments_of, description_of, members_of, methods_of, page

USED_BY_TABLES = {"view", "carrier", "ray_dataset", "read_all_items", "read_all_pages", "read_item", "read_page"}
USED_BY_TABLES |= {
    "write_all",
    "write_one",
    "pop_once",
    "put_if_absent_once",
    "read_with_version",
    "list_changes",
}
USED_BY_TABLES |= {"read_span", "count_span", "read_feed", "list_owners", "open_watch", "require_direct", "cluster_id"}


def test_the_page_is_up_to_date() -> None:
    assert PAGE.read_text(encoding="utf-8") == page(), "run `python -m tests.api_reference`"


def test_the_page_has_every_public_name() -> None:
    text = page()
    names = set(timetier.__all__) - {"__version__", "AsyncStore", "AsyncTable", "AsyncLargeValues"}
    assert [name for name in names if f"# {name}\n" not in text] == []


def test_the_asynchronous_classes_have_no_call_that_the_page_lacks() -> None:
    assert members_of(timetier.AsyncTable).keys() - members_of(timetier.Table).keys() == set()
    assert members_of(timetier.AsyncStore).keys() - members_of(timetier.Store).keys() == USED_BY_TABLES


def test_every_public_class_and_call_has_a_docstring() -> None:
    things = [getattr(timetier, name) for name in timetier.__all__ if name != "__version__"]
    things += [*FUNCTIONS, *CLASSES, *(member for kind in CLASSES for member in members_of(kind).values())]
    # A named tuple or dataclass without a docstring gets its signature as one.
    assert [
        one for one in things if not one.__doc__ or one.__doc__.startswith(f"{getattr(one, '__name__', '')}(")
    ] == []


def test_every_argument_is_explained_by_its_call_or_class() -> None:
    calls = [(function, "") for function in FUNCTIONS]
    calls += [(method, description_of(kind)) for kind in CLASSES for method in methods_of(kind)]
    unexplained = [
        f"{call.__qualname__}({argument.name})"
        for call, of_class in calls
        for argument in arguments_of(call)
        if f"`{argument.name}`" not in f"{call.__doc__}{of_class}"
    ]
    assert unexplained == []
