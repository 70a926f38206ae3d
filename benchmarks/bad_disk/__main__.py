"""`python -m benchmarks.bad_disk`."""

from .run import main

main()
