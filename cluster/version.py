"""The version of TimeTier. All processes of a cluster, and its clients, must run the same one."""

__version__ = "0.2.1"
