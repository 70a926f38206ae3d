"""What the parts of a cluster report about themselves, as typed dictionaries.

A status is plain data at run time. It travels between processes that may run different releases, and commands print
it as JSON. Fields may therefore be added, but not renamed or removed.
"""
