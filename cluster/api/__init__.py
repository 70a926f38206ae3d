"""What applications call: stores and tables (`client/`), the gateway with its own client (`http/`), and the ways in
which a store finds its cluster (`connection/`).
"""
