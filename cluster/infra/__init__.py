"""How nodes and clients reach the outside.

`transports/` takes messages to other processes, and `scripting/` runs the generators that ask several nodes.
`object_stores/` talks to S3 and its like. `folders/` tells whether a data folder is a node's own.
"""
