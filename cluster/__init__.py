"""Everything in TimeTier that does not need Ray.

Read `keys.py` first (how timelines and items are named), then `placement/` (which nodes serve them) and `errors.py`.
`node_names.py` names the nodes, `service.py` is their interface, and `version.py` and `gates.py` say which releases
work together. The folders, in layers from the bottom up; the first two lines are one layer:

- `timelines/`, `placement/`, `identity/`, `blocks/`, `status/`: the model that all parts share;
- `support/`, `config/`, `messages/`, `carriers/`, `scripting/`, `logs/`, `object_stores/`: what nodes build on;
- `replica/` (the protocol) in `storage/` (its node), `cache/`, `cold/`: the three tiers;
- `client/`, `datasets/`, `http/`: what applications call;
- `sink/`, `scaling/`, `backup/`, `admin/`, `dashboard/`: work on a whole cluster;
- `router/`, `connection/`, `service_options.py`: what `actors/` and `local_store/` both make a running store of.
"""
