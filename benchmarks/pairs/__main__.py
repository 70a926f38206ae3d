"""`python -m benchmarks.pairs`."""

from .run import main

main()
