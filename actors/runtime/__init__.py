"""What all actors and clients need of Ray and the operating system. Nothing here knows how a cluster works.

Read `ray_session.py` first (this process's connection to Ray), then `local_ray.py` (the Ray that `timetier up` starts).
`names.py` has the names and states of the actors; `metrics.py` exports to Prometheus. `endings.py` records why a
local cluster has ended. Only `ray_internals.py` may use private parts of Ray.
"""
