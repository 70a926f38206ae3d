"""Ray pickles an error with the name of its module, and other releases look for `NamesInUse` here."""

from ...cluster.router.state.scaling import NamesInUse as NamesInUse

NamesInUse.__module__ = __name__
