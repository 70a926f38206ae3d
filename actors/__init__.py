"""Everything that needs Ray: it runs the services of `cluster/` as actors, and connects clients to them.

Each folder imports only those below it:

    control/     start, stop, resize, restart and upgrade a cluster
    web/         the actors of the gateways and of the dashboard
    scaling/     the actors that add cache nodes, and move buckets and blocks
    monitoring/  status, alarms, metrics and logs
    lifecycle/   create, find and stop actors
    nodes/       the actors of storage, cache and cold nodes
    client/      connect an application to a cluster (independent of nodes/)
    router/      the Router, which holds the topology and schedules the sink and backups
    runtime/     Ray itself: start and join it, processes, metrics

`temporary.py` runs a cluster for the length of a `with` block. `ray_head.py` is a replacement for `ray start`.
"""
