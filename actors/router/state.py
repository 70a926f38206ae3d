"""Ray pickles an error with the name of its module. All releases know `NamesInUse` here, wherever it is defined."""

from ...cluster.operations.router.state.scaling import NamesInUse as NamesInUse

NamesInUse.__module__ = __name__
