"""Ray pickles an error with the name of its module, and a running 0.8 looks for `NamesInUse` here."""

from ...cluster.router.state.scaling import NamesInUse as NamesInUse

NamesInUse.__module__ = __name__
