"""Ray pickles an error with the name of its module. All releases know `NamesInUse` here, wherever it is defined."""

from ...cluster.router.state.scaling import NamesInUse as NamesInUse

NamesInUse.__module__ = __name__
