"""`python -m benchmarks.disk`."""

from .run import main

main()
