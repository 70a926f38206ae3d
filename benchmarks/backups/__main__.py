"""`python -m benchmarks.backups`."""

from .run import main

main()
