# The default configuration: one storage group of three nodes, one cache node, one cold group of three nodes, and one
# data folder, all on one machine. To change it, copy this file, edit the copy, and pass it with --config. Omitted
# fields have the values below, except that `tables` and `default_table` are empty then.
#
# Durations are 90s, 15m, 36h, 30d or 4y (a year has 365 days), or plain numbers of seconds. Sizes are in MiB.
# Relative paths start at the folder of this file. Keys below `# advanced` are for tuning: most clusters never set them.

namespace: timetier           # Ray namespace of the actors; each cluster in one Ray needs its own
data_dir: ~/.timetier         # folder for everything that must survive a restart; --data-dir replaces it
buckets: 1024                 # units of placement: a power of two, 64 to 131072, fixed when the cluster is created
erase_within: 7d              # time after which deleted, replaced and expired values are in no file of the cluster

storage:                      # the authoritative data: Paxos groups on RocksDB
  groups: 1                   # number of Paxos groups that share the buckets, at most buckets / 50
  replicas: 3                 # nodes per group, 1 or 3; 3 tolerate the loss of any one, 1 tolerates none
  engine_cache_mb: 64         # RocksDB block cache per node
  disk_reserve_mb: 128        # free disk space below which a node rejects writes; reads continue
  rejoin: true                # whether a replica that lost its data automatically copies it from its peers
  rejoin_mb_per_s: null       # maximum MiB per second of this copy, and of moves of buckets; null = no limit
  # advanced
  timelines_in_memory: 200000 # timelines whose version and log state a node keeps in memory
  max_queued_requests: 100000 # requests that may be queued in a node; it rejects further ones with Unavailable
  max_queued_mb: 256          # the same limit in MiB
  log_keep_entries: 256       # log entries kept per timeline, from which lagging replicas and caches catch up
  log_keep_mb: 8              # MiB of log entries kept per timeline with their values; older ones keep only request ids
  log_keep_for: 10m           # how long entries are kept whose items have sunk, expired, or been deleted or replaced
  keys_for: 1d                # how long a write with the same idempotency key is applied only once
  max_keyed_versions: 100000000 # versions of one timeline whose idempotency keys are remembered at a time
  journal_mb: 256             # MiB of journal of changed timelines, kept for replicas that are down
  journal_keep_for: 7d        # how long the journal of changed timelines is kept for consumers and changes()
  request_id_entries: 128     # log entries whose request ids are kept, so that a retried write is applied once
  prepare_backoff_ms: 5       # first back-off after a conflict of two writers; random, doubles each time
  accept_timeout_ms: 200      # time-out of a proposer for its peers' responses, longer if they are slow
  engine_write_buffer_mb: 32  # data that RocksDB buffers in memory before it writes a sorted file
  link_cache_mb: 256          # links to cold blocks in memory, 17 to 33 bytes per owner and window
  version_cache_mb: 16        # version cache per node, 25 bytes per timeline; it saves lookups in RocksDB
  version_cache_dir: /dev/shm # shared memory for that cache, so that it stays warm when the process restarts
  rejoin_files_from_mb: 16    # MiB of data from which a replica that lost them copies files; null = always rows
  scrub_every: 7d             # time between the starts of scrubbing rounds, in which a replica checks all its files on the disk
  catch_up_interval_s: 5      # seconds between two checks of a replica for data that it lacks and its peers have

cache:                        # the memory tier: pages of hot timelines, proven current at each read
  nodes: 1                    # number of cache nodes per storage group; {min: 1, max: 4} = changed by load
  budget_mb: 256              # pages that a cache node keeps in memory
  block_cache_mb: 64          # decoded cold blocks per cache node, in addition to budget_mb; 0 = no such cache
  disk_mb: 4096               # disk per cache node for the pages that don't fit budget_mb; 0 = no disk cache
  disk_dir: null              # existing folder of the disk cache, best on a local SSD; null = data_dir
  # advanced
  disk_mb_per_s: 32           # maximum rate at which a disk cache writes
  page_items: 128             # newest items that a miss fetches; once memory is full, at most 32
  max_queued_requests: 100000 # requests that may be queued in a node; it rejects further ones with Unavailable
  max_queued_mb: 256          # unsent responses in a node; it rejects further requests with Unavailable
  batch_reads: 4096           # maximum number of reads from pages in memory per version check
  fetch_reads: 64             # maximum number of other reads per fetch from the storage tier
  max_fetched_mb: 512         # data that a node may fetch at a time; limits the number of concurrent fetches
  block_reads: 32             # cold blocks that a node may read at a time, over all its readers
  stall_ms: 20                # time after which a slow batch of reads no longer delays the next one

cold:                         # the cold tier: immutable Arrow blocks on cheap disks, or in an object store
  url: null                   # s3://BUCKET/PREFIX, gs://... or az://...; null = on the disks of the cold nodes
  endpoint: null              # address of the object store's server, such as https://HOST:9000; null = the cloud's
  region: null                # region of the object store; null = that of the environment
  groups: 1                   # number of cold groups that share the buckets, at most buckets / 50
  replicas: 3                 # nodes of each group, 1 or 3; on disks each has a copy of every block
  disks: 1                    # number of folders per cold node, one per disk
  disk_dirs: null             # a folder on each disk, such as [/mnt/a, /mnt/b]; null = below the data folder
  rebuild_mb_per_s: null      # maximum MiB per second at which a node refills disks and repairs files; null = no limit
  rejoin: false               # whether a node that lost its folder automatically copies all; needs mounted disks
  scrub_mb_per_s: 10          # MB/s at which a cold node verifies all its files; 0 = only with timetier scrub --now
  scrub_every: 7d             # time between the starts of two such rounds
  # advanced
  disk_timeout_s: 30          # seconds after which a disk that does not respond to a read is taken out of service
  read_threads: 4             # concurrent block reads from each disk of a node
  block_cache_mb: 16          # decoded blocks cached per cold node; 0 = no cache

sink:                         # the job that moves old items to the cold tier
  every: 24h                  # time between the starts of two runs; null = by cron, or only manually
  cron: null                  # instead of every: minute, hour, day of month, month, day of week, such as "30 3 * * *"
  time_zone: UTC              # time zone of cron, such as Europe/Berlin
  storage_mb_per_s: null      # maximum read rate from storage nodes, in MiB per second; null = no limit, here and below
  storage_reads_per_s: null   # maximum requests per second to storage nodes
  cold_mb_per_s: null         # maximum rate of writes to cold nodes and reads from them, counting all copies
  cold_writes_per_s: null     # maximum file parts written and blocks read there per second
  # advanced
  block_rows: 4096            # maximum number of rows in a block
  block_kb: 256               # maximum KiB of a block's rows before encoding; a larger row gets its own block
  file_mb: 64                 # MiB of a full file; one with many small owners is full earlier, from a 128th of that
  min_block_kb: 64            # KiB of old rows that a window needs before it sinks, or sinks again; 0 = no minimum
  max_wait: 7d                # maximum time after cold_after that rows wait for their bucket's turn and min_block_kb
  min_live_share: 0.5         # minimum live share of a cold file; below it, live blocks are rewritten; 0 = never
  rewrite_mb: 1024            # maximum size of live blocks that one run rewrites for that reason
  merge_files: 8              # number of small files of similar size, table and cold group that are merged into one
  merge_windows: true         # merge old windows into ones that are 3, 12 and 48 times as long
  orphan_grace: 10m           # how long a cold file is kept after its last block was replaced, or after its run crashed

backup:                       # backups that the cluster takes by itself
  uri: null                   # their folder, as the head sees it, or a URI such as s3://bucket/folder; null = none
  every: 24h                  # time between the starts of two backups; null = by cron, or only manually
  cron: null                  # instead of every: minute, hour, day of month, month, day of week, such as "30 1 * * *"
  time_zone: UTC              # time zone of cron, such as Europe/Berlin
  keep: 7                     # number of this cluster's backups that are kept; null = all
  max_age: null               # age of the last backup that raises an alarm; null = when two in a row are missing
  mb_per_s: null              # maximum MB per second read from the cluster; null = no limit
  check_kept: true            # read the cold files that earlier backups have copied; false = compare their sizes
  verify: false               # check all of a scheduled backup before older ones are pruned

client:                       # time-outs of the client, and limits for merging concurrent calls
  timeout_s: 5                # seconds after which a call fails if the store makes no progress on it
  attempt_timeout_s: 0.5      # seconds without a response after which a request goes to the next node
  # advanced
  batch_requests: 1000        # maximum number of requests in a batch of merged calls; larger writes are sent in parts
  batch_mb: 16                # maximum MiB of keys and values in a batch of writes
  max_batches: 32             # maximum number of batches in flight, per storage group and kind of call
  patience_ms: 5              # time after which a batch in flight no longer delays the next one
  max_queued_requests: 100000 # requests that may be queued, per group and kind of call; further calls get Unavailable
  max_queued_mb: 64           # MiB of keys and values to write that may be queued, likewise

zones: null                   # placement of nodes in zones, see production.yaml; null = all on Ray's head

network:                      # addresses and certificates of the nodes
  tcp_host: 127.0.0.1         # where nodes listen; auto = the machine's address in Ray; other addresses than loopback need TLS
  tls_cert: null              # PEM files for TLS: set all three, or none
  tls_key: null
  tls_ca: null
  tls_name: null              # DNS name in all certificates; null = each contains its node's address
  compress: null              # compress large messages between machines; null = only without TLS
  max_connections: 10000      # of clients, to each node; each Ray worker that uses a table is a client
  allow_plain_tcp: false      # true = no TLS on other addresses than loopback, as in a network that is encrypted already

dashboard:                    # web pages for operators: `timetier dashboard`
  host: 127.0.0.1             # address at which it listens; 0.0.0.0 = all; other addresses than loopback need TLS
  port: 8270                  # if it is in use, another one is taken
  tls_cert: null              # PEM files with its certificate and the key
  tls_key: null
  allow_plain_http: false     # true = no TLS on other addresses than loopback, as behind a proxy that ends TLS

gateway:                      # HTTP for applications; every request needs a token: `timetier token create`
  count: 1                    # gateways in each zone; 0 = none
  host: 127.0.0.1             # address at which they listen; 0.0.0.0 = all; other addresses than loopback need TLS
  port: 8271                  # of the first in each zone, the others take the next ones; 0 = any free one
  tls_cert: null              # PEM files for TLS: set both, or neither; renewed files are taken up without a restart
  tls_key: null
  allow_plain_http: false     # true = no TLS on other addresses than loopback, as behind a proxy that ends TLS
  cors_origins: []            # web pages that may call them, such as https://app.example.com; "*" = all
  idle_timeout_s: 75          # an idle connection is closed after it; keep it above a proxy's own
  max_tables: 1000            # tables that are not configured; no gateway creates one more
  # advanced; each limit holds for one gateway
  token_requests_per_s: 50000 # requests a second of one token; also its largest burst
  max_connections: 10000      # open connections; half of them may be event streams
  max_queued_mb: 256          # MiB of bodies, results and changes; all buffers take up to four times that

prices:                       # monthly prices of a GB, for `timetier tiers`: examples, replace them by your own
  memory_gb_month: 3.0        # memory
  storage_gb_month: 0.1       # SSD, per copy
  cold_gb_month: 0.02         # cheap disk, per copy
  object_gb_month: 0.023      # object store; this and the next three: list prices of S3 Standard in us-east-1
  object_million_gets: 0.4    # a million GETs
  object_million_puts: 5.0    # a million PUTs or LISTs
  object_read_gb: 0.0         # a GB that is read: free within the region
  currency: USD               # any text

tables:                       # policy of each table; names are 1 to 64 of A-Z a-z 0-9 _ . -, not starting with _
                              # `timetier tables set` replaces a section while the cluster runs, until it is edited
  commits:                    # the sample data set of the package
    timestamp_unit: us        # unit of the timestamps: s, ms, us or ns
    timestamps: times         # or numbers, such as sequence numbers or Snowflake ids
    cold_after: 730d          # age at which items sink, from event time or write time, whichever is later
    window: 4y                # event time that a cold block covers; with 1,024 buckets shorter ones would be tiny here
    retention: null           # age at which items expire, longer than cold_after; null = never
    keep_last: null           # newest items of each timeline that the sink leaves; null = all
    idle_after: null          # time without a write after which the sink deletes a timeline; null = never
    max_ahead: null           # how far in the future the time of a written item may be; null = any
    max_behind: null          # how far in the past the time of a written item may be; null = any

default_table:                # policy of tables that are not listed; null = only listed tables exist
  timestamp_unit: us
  timestamps: times
  cold_after: 30d
  window: 30d
  retention: null
  keep_last: null             # each key as above
  idle_after: null            # likewise
  max_ahead: null             # likewise
  max_behind: null            # likewise
