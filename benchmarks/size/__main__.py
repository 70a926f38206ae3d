"""`python -m benchmarks.size`."""

from .run import main

main()
