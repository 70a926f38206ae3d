# Three zones with a machine each, so that the loss of any one machine or zone stops nothing. docs/guide/machines.md leads
# from empty machines to this cluster. A zone is a failure domain in one city (a data centre, a room, a rack with power
# of its own), about a millisecond from the others: each write waits for the nearest other zone.
#
# Look at the values marked with <- first. Omitted fields have the values of local.yaml, which explains all fields.

data_dir: /var/lib/timetier   # <- same path on every machine, on a local SSD; holds all that must survive a restart
buckets: 4096                 # units of placement, fixed when the cluster is created; allows up to 81 groups
erase_within: 7d              # time after which deleted, replaced and expired values are in no file of the cluster

zones:
  label: zone                 # label of the Ray nodes with their zone: ray start --labels zone=a
  names: [a, b, c]            # <- values of the label: replica r of group g is in zone number (g + r) mod 3
  host_label: null            # null = one machine per zone. For several, set `host`, and give each a permanent name:
                              # ray start --labels zone=a,host=a1; nodes stay on their machines
  allow_shared_zones: false   # true = two replicas may share a zone, and can be lost together; for tests only

storage:
  groups: 1                   # one storage node per machine; `timetier scale --storage-groups` adds groups later
  replicas: 3                 # one per zone
  engine_cache_mb: 512        # 2 for each GB of a replica; docs/reference/limits.md has more settings for large groups

cache:
  nodes: 3                    # per storage group: one per zone
  budget_mb: 1024             # <- memory for pages of hot timelines, per cache node

cold:
  groups: 1
  replicas: 3                 # one per zone
  disks: 1                    # <- number of cheap disks per machine, fixed when the cluster is created
  disk_dirs: null             # <- where they are mounted, such as [/mnt/cold]; null = in data_dir, on the SSD

sink:                         # moves old items to the cold tier
  cron: "30 3 * * *"          # <- daily, at an hour with little load
  time_zone: UTC              # <- such as Europe/Berlin

backup:                       # see docs/guide/backup.md
  uri: null                   # a place outside the cluster, such as s3://bucket/timetier; null = no backups
  every: 24h                  # time between the starts of two backups
  keep: 7                     # older ones are removed

network:
  tcp_host: auto              # nodes listen and are reached at the address that Ray has for their machine
  tls_cert: /opt/timetier/node.pem   # <- PEM files on every machine; docs/guide/machines.md creates them
  tls_key: /opt/timetier/node.key
  tls_ca: /opt/timetier/ca.pem
  tls_name: timetier.internal # DNS name in all certificates; null = each contains its node's address
  compress: null              # compress large messages between machines; null = only without TLS
  max_connections: 10000      # clients of each node, such as Ray workers
  allow_plain_tcp: false      # true, and the four tls_ keys null = no TLS, as in a network that is encrypted already

dashboard:
  host: 127.0.0.1             # <- 0.0.0.0 = also from other machines; then set the last two
  port: 8270                  # on the head; `timetier dashboard` prints its token
  tls_cert: null              # <- PEM files with its certificate and the key
  tls_key: null

gateway:                      # let a load balancer check GET /readyz
  host: 127.0.0.1             # <- 0.0.0.0 = also from other machines; then set the next two
  tls_cert: null              # <- PEM files with the gateways' certificate and its key
  tls_key: null

prices: {}                    # <- monthly prices of a GB in each tier, for `timetier tiers`

tables: {}                    # <- policies of individual tables, like the one below

default_table:                # policy of all other tables; null = only listed tables exist
  timestamp_unit: us          # unit of the timestamps: s, ms, us or ns
  timestamps: times           # or numbers, such as sequence numbers or Snowflake ids
  cold_after: 30d             # age at which items sink, from event time or write time, whichever is later
  window: 30d                 # span of event time that a cold block covers
  retention: null             # age at which items expire; null = never
  keep_last: null             # newest items of each timeline that the sink leaves; null = all
  idle_after: null            # time without a write after which the sink deletes a timeline; null = never
  max_ahead: null             # how far in the future the time of a written item may be; null = any
  max_behind: null            # how far in the past the time of a written item may be; null = any
