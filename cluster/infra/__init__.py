"""How nodes and clients reach the outside.

`carriers/` takes messages to other processes, and `scripting/` runs the generators that ask several nodes.
`object_stores/` talks to S3 and its like. `folders/` tells whether a data folder is a node's own.
"""
