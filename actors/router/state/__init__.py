"""The durable state of the Router, and the rules for changing it. Nothing here uses Ray.

Read `router_state.py` first: it opens the state, and has one part for each subject. All parts read and write through
`store.py`. `file.py` defines what is stored.
"""

from ....cluster.errors import InvalidRequest


# Ray pickles an error with the name of its module, and a caller of another release looks for the class here.
class NamesInUse(InvalidRequest):
    """Groups can't be admitted while earlier nodes with the same names are still running."""
