"""What grows with the size of a storage group: `run.py` is the command, each other module one of its parts."""
