"""Planted bugs in what a restored cluster is, and in the erasures that a restore applies."""

from __future__ import annotations

from .planting import Bug, Edit

BUGS = [
    Bug(
        "drill takes the place of its original",
        "a drill changes nothing in its original's folder",
        [Edit("Families.line", "origin.role == REPLACEMENT if", "True if")],
        schedule="test_a_drill_obeys_production_and_changes_nothing_until_it_takes_over",
    ),
    Bug(
        "replaced cluster goes on with its backups",
        "a folder belongs to the member of a family with the highest claim",
        [Edit("Families.holder", "holder if claim else tag", "tag")],
        schedule="test_a_replacement_has_the_folder_at_once_and_prunes_when_it_has_enough_of_its_own",
    ),
    Bug(
        "repeated erasure counts as a new one",
        "an erasure keeps its id when it is applied again",
        [Edit("ErasedSince.apply", "of_all, True", "of_all, False")],
        schedule="test_an_erasure_that_is_applied_again_spares_what_the_owner_wrote_after_it",
    ),
    Bug(
        "restore ignores the erasures of other replacements",
        "the erasures of all members of a family bind the backups of each",
        [Edit("ErasedSince.__init__", "folder.of_others(manifest)", "{}")],
        schedule="test_the_erasures_of_each_replacement_bind_all_backups_even_if_it_never_had_the_owner",
    ),
]
