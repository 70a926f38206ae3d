"""Any history of sign-ups, erasures, backups, drills, take-overs and restores of any backup follows the two rules.

`clusters/family.py` has the model. A failure prints its steps.
"""

from __future__ import annotations

import pytest
from clusters.family import OWNERS, TABLES, play_family
from support.seeds import seeded

MOST_RUNNING = 3
WEIGHTS = {"write": 8, "erase": 4, "backup": 4, "restore": 3, "restore_table": 2, "take_over": 1}


@pytest.mark.medium
@pytest.mark.parametrize("number", [0, *(pytest.param(number, marks=pytest.mark.full) for number in range(1, 12))])
def test_a_restore_applies_exactly_the_erasures_that_its_backup_lacks(tmp_path, number):
    choice = seeded.choice

    async def steps(family, original):
        await family.write(original, TABLES[0], OWNERS[0])
        await family.backup(original)
        for kind in seeded.choices(list(WEIGHTS), list(WEIGHTS.values()), k=60):
            member, backup = choice([*family.members, family.members[-1]]), choice(list(family.backups))
            arguments, options = {
                "write": ((member, choice(TABLES), choice(OWNERS)), {}),
                "erase": ((member, choice(OWNERS), choice([None, None, *TABLES])), {}),
                "backup": ((member, choice([1, 2, 100, 100, 100])), {}),
                "restore": ((backup,), {"is_drill": seeded.random() < 0.3, "include_erased": seeded.random() < 0.1}),
                "restore_table": ((member, backup, choice(TABLES)), {}),
                "take_over": ((member,), {}),
            }[kind]
            print(kind, *(one.topology.cluster_id if one is member else one for one in arguments), options)
            await getattr(family, kind)(*arguments, **options)
            if len(family.members) > MOST_RUNNING:
                await family.lose(choice(family.members[:-1]))

    play_family(tmp_path, steps)
