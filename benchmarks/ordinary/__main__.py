"""`python -m benchmarks.ordinary`."""

from .run import main

main()
