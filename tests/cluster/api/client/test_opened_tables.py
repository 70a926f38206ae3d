"""A store remembers a bounded number of the tables that were opened."""

from timetier.cluster.api.client import opened_tables


def test_the_latest_tables_that_were_opened_are_known(monkeypatch):
    monkeypatch.setattr(opened_tables, "MAX_OPENED", 2)
    opened = opened_tables.OpenedTables()
    for name in "abac":
        opened.add(name)
    assert [name in opened for name in "abc"] == [True, False, True]
