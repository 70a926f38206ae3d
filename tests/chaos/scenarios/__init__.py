"""Scenarios: short programs that use the synchronous API on timelines of their own, and so know every result.

They check what a history of shared timelines can't express, such as typed values, datasets or a dropped table. A
scenario is a function of a `Context` that raises AssertionError for a wrong result. `runner.py` lists them all, and
repeats each in a thread of its own.
"""
