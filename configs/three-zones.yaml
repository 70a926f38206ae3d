# Like production.yaml, which explains the fields, but with three groups in each tier from the start, and buckets for up
# to 1,000. Each machine runs three nodes of each tier: this takes three times the memory.

data_dir: /var/lib/timetier
buckets: 131072
zones: {names: [a, b, c]}
storage: {groups: 3}          # each zone is first, second and third choice once: load is even, also without one zone
cache: {nodes: 3, budget_mb: 1024}
cold: {groups: 3}
sink: {every: 24h}
network:
  tcp_host: auto
  tls_cert: /opt/timetier/node.pem
  tls_key: /opt/timetier/node.key
  tls_ca: /opt/timetier/ca.pem
  tls_name: timetier.internal
default_table: {cold_after: 30d}
