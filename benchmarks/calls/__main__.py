"""`python -m benchmarks.calls`."""

from .run import main

main()
