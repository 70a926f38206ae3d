"""Bases only rise, are few, and concern only the versions that programs see."""

from __future__ import annotations

import pytest
from timetier.cluster.errors import InvalidRequest
from timetier.cluster.model.keys import system_timeline, timeline_key
from timetier.cluster.model.timelines.version_bases import (
    ALL_TABLES,
    LEAST_BASE,
    MOST_BASES,
    VersionBases,
    unused_version,
    with_base,
)

NOW_US = 1_800_000_000_000_000


def test_a_clock_that_is_behind_gives_versions_above_all_known_ones_and_others_each_time() -> None:
    assert unused_version(NOW_US - 1, NOW_US) == NOW_US
    assert NOW_US + 10**9 < unused_version(NOW_US, 5) != unused_version(NOW_US, 6)
    assert unused_version(0, 5) > LEAST_BASE


def test_bases_never_fall_and_are_bounded() -> None:
    bases = with_base(with_base({}, "t", NOW_US), "t", NOW_US - 1)
    assert bases == {"t": NOW_US}
    assert with_base(bases, ALL_TABLES, NOW_US + 1) == {ALL_TABLES: NOW_US + 1}
    many = {f"t{number}": NOW_US + number for number in range(MOST_BASES)}
    assert with_base(many, "one more", NOW_US) == {ALL_TABLES: NOW_US + MOST_BASES - 1}
    with pytest.raises(InvalidRequest, match="check the clocks"):
        with_base({}, "t", 2**53)


def test_only_timelines_of_applications_jump() -> None:
    bases = VersionBases({ALL_TABLES: NOW_US, "later": NOW_US + 9})
    keys = [timeline_key(table, b"o", 4) for table in (b"t", b"later", b"t+", b"_timetier")]
    assert [bases.version_after(key, 5) for key in (*keys, system_timeline(0))] == [NOW_US + 1, NOW_US + 10, 6, 6, 6]
    assert bases.version_after(keys[0], NOW_US + 1) == NOW_US + 2
