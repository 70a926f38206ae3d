"""`python -m benchmarks.feeds`."""

from .run import main

main()
