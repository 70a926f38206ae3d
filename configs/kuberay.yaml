# TimeTier on Kubernetes with KubeRay 1.5.1 or later: three zones with a Pod each, and the head in a Pod of its own.
# Reads and writes continue when any one Pod is lost. If the head loses its volumes, too, all Pods restart; no data are
# lost. docs/guide/machines.md tells how such a cluster is operated.
#
# 1. Build the image with Ray and TimeTier by the Dockerfile, in a checkout of TimeTier, and push it to your registry:
#        docker build --tag timetier:0.10.0 .
# 2. Create the nodes' certificate as docs/reference/security.md shows, and store it:
#        kubectl create secret generic timetier-tls --from-file=node.pem --from-file=node.key --from-file=ca.pem
# 3. Set the values marked with <-, here and in kuberay-sink.yaml, which moves old items to the cold tier. Then:
#        kubectl apply -f kuberay.yaml -f kuberay-sink.yaml
# 4. The cluster starts by itself. Commands run in the head:
#        kubectl exec svc/timetier-head-svc -- timetier status
#
# Before you apply this to Pods without the label `timetier`, label them as docs/reference/releases.md shows.
# A changed image or template applies to new Pods only. A new release of TimeTier rolls Pod by Pod: see
# docs/guide/upgrades.md. For another Ray or Python run `timetier down` in the head, then delete its Pod and those of
# all zones, since all need the same versions. Volumes stay.
apiVersion: ray.io/v1
kind: RayCluster
metadata:
  name: timetier
spec:
  rayVersion: "2.61.0"          # <- that of the image; KubeRay makes no Pod in token mode without it
  authOptions:
    mode: token                 # KubeRay makes a random token, and keeps it in the Secret `timetier`
  headGroupSpec:
    rayStartParams:
      num-cpus: "0"             # the head runs the Router, the dashboard and the sink, and no other work
      object-store-memory: "268435456"
    template:
      spec:
        securityContext: &security
          fsGroup: 1000         # lets the user of the image write to the volumes
          fsGroupChangePolicy: OnRootMismatch   # else each start of a Pod walks through all cold files
        containers:
          - name: ray-head
            image: &image timetier:0.10.0   # <- the image of step 1
            # KubeRay runs this before `ray start`. Once Ray and all zones are there, it starts what does not run yet.
            command: ["(until timetier up --config /etc/timetier/timetier.yaml; do sleep 20; done &)"]
            env:
              # Fault tolerance of Ray's control store: a new head Pod finds the running nodes in it, and leaves them
              # alone. `gcsFaultToleranceOptions` does the same only with a Redis, or behind an alpha feature gate.
              - {name: RAY_gcs_storage, value: rocksdb}
              - {name: RAY_gcs_storage_path, value: /var/lib/gcs/2.61.0}   # <- a new folder for each rayVersion
              # Nodes serve for a day while the head is away.
              - &patience {name: RAY_gcs_rpc_server_reconnect_timeout_s, value: "86400"}
              # At Ray's default of 15 any busy program starves nodes.
              - &niceness {name: RAY_worker_niceness, value: "0"}
              # Else Ray and the kernel kill nodes first, whichever program has filled the memory.
              - &monitor {name: RAY_memory_monitor_refresh_ms, value: "0"}
              - &score {name: RAY_worker_oom_score_adjustment, value: "0"}
            resources:
              requests: {cpu: "1", memory: 4Gi}
              limits: {memory: 4Gi}
            volumeMounts:
              - {name: data, mountPath: /var/lib/timetier}
              - {name: gcs, mountPath: /var/lib/gcs}
              - {name: config, mountPath: /etc/timetier}
              - {name: tls, mountPath: /etc/timetier-tls}
              - {name: shm, mountPath: /dev/shm}
        volumes:
          - name: data          # the Router's state, of which the storage nodes have copies
            persistentVolumeClaim: {claimName: timetier-head}
          - name: gcs
            persistentVolumeClaim: {claimName: timetier-gcs}
          - name: config
            configMap: {name: timetier}
          - &tls
            name: tls
            secret: {secretName: timetier-tls}
          - &shm
            name: shm           # Ray's object store, and version_cache_mb of each storage node; counts as memory
            emptyDir: {medium: Memory, sizeLimit: 1Gi}
  # One group per zone, each with one Pod, since its data are on volumes of that zone. For several Pods in a zone, add
  # groups with volumes of their own, the same labels and one like `host: a2`, and set zones.host_label. Kubernetes will
  # not evict those by itself: see the second disruption budget.
  #
  # KubeRay gives `labels` to both the Ray node and the Pod. `zone` is one of zones.names, `timetier` is for the Service
  # and the disruption budgets below, and `timetier-disk` says that the volumes outlive the Pod. For your own tasks and
  # for Ray datasets, add groups that have none of these labels.
  workerGroupSpecs:
    - groupName: zone-a
      replicas: 1
      minReplicas: 1
      maxReplicas: 1
      labels: {zone: a, timetier: node, timetier-disk: lasting}
      rayStartParams: &start
        # Keeps your tasks out of these Pods, whose memory they could fill. With `cache.nodes: {min, max}`, allow one
        # for each cache node that may be added here, and keep tasks out by label_selector={"timetier": "!node"}.
        num-cpus: "0"
        object-store-memory: "268435456"
        # A sink run, a backup or another job runs one task here for each GiB of this. Ray's default is the whole Pod,
        # since nodes reserve nothing. With more groups, raise it together with the Pod's memory.
        memory: "1073741824"
      template:
        spec:
          nodeSelector: {topology.kubernetes.io/zone: zone-a}   # <- zone of your Kubernetes cluster
          securityContext: *security
          terminationGracePeriodSeconds: 60   # for the hook, and for Ray's own end
          containers:
            - &node
              name: ray-worker
              image: *image
              env:
                - *patience
                - *niceness
                - *monitor
                - *score
                # Else Ray waits 30 s after SIGTERM for actors to end by themselves, which they never do.
                - {name: RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S, value: "0"}
              # Before Ray kills the gateway: wait until the Service sends no new connections, and finish its requests.
              lifecycle:
                preStop:
                  exec: {command: [sh, -c, "sleep 5; python -m timetier.actors.web.drain /var/lib/timetier"]}
              # Ready while its gateway can serve calls, and the zone's storage replicas vote and have caught up. The
              # disruption budget relies on that, so keep a gateway in each zone. With TLS add `scheme: HTTPS`.
              # /healthz is no livenessProbe here: Ray restarts a gateway, and the Pod's nodes should continue meanwhile.
              readinessProbe:
                httpGet: {path: /readyz/zone, port: 8271}
                periodSeconds: 2
                timeoutSeconds: 5
                failureThreshold: 1
              # At least what `timetier status` shows as budget_mb, 2 GiB for Ray, and twice `memory` above, for the
              # tasks of two jobs at once. At the limit Kubernetes ends the whole container, with all its nodes.
              resources:        # <-
                requests: {cpu: "4", memory: 13Gi}
                limits: {memory: 13Gi}
              volumeMounts:
                - {name: data, mountPath: /var/lib/timetier}
                - {name: cold, mountPath: /mnt/cold}
                - {name: tls, mountPath: /etc/timetier-tls}
                - {name: shm, mountPath: /dev/shm}
          volumes:
            - {name: data, persistentVolumeClaim: {claimName: timetier-a}}
            - {name: cold, persistentVolumeClaim: {claimName: timetier-a-cold}}
            - *tls
            - *shm
    - groupName: zone-b
      replicas: 1
      minReplicas: 1
      maxReplicas: 1
      labels: {zone: b, timetier: node, timetier-disk: lasting}
      rayStartParams: *start
      template:
        spec:
          nodeSelector: {topology.kubernetes.io/zone: zone-b}   # <-
          securityContext: *security
          terminationGracePeriodSeconds: 60
          containers:
            - *node
          volumes:
            - {name: data, persistentVolumeClaim: {claimName: timetier-b}}
            - {name: cold, persistentVolumeClaim: {claimName: timetier-b-cold}}
            - *tls
            - *shm
    - groupName: zone-c
      replicas: 1
      minReplicas: 1
      maxReplicas: 1
      labels: {zone: c, timetier: node, timetier-disk: lasting}
      rayStartParams: *start
      template:
        spec:
          nodeSelector: {topology.kubernetes.io/zone: zone-c}   # <-
          securityContext: *security
          terminationGracePeriodSeconds: 60
          containers:
            - *node
          volumes:
            - {name: data, persistentVolumeClaim: {claimName: timetier-c}}
            - {name: cold, persistentVolumeClaim: {claimName: timetier-c-cold}}
            - *tls
            - *shm
---
# Configuration of TimeTier; production.yaml explains these fields, and local.yaml has all others with their defaults.
apiVersion: v1
kind: ConfigMap
metadata:
  name: timetier
data:
  timetier.yaml: |
    data_dir: /var/lib/timetier
    buckets: 4096               # <- fixed when the cluster is created
    zones: {names: [a, b, c]}
    cache: {nodes: 3, budget_mb: 1024}
    cold:
      disk_dirs: [/mnt/cold]
      rejoin: true              # a node that lost its volumes copies its files from the others
    sink: {every: null}         # kuberay-sink.yaml has the schedule
    network:
      tcp_host: auto
      tls_cert: /etc/timetier-tls/node.pem
      tls_key: /etc/timetier-tls/node.key
      tls_ca: /etc/timetier-tls/ca.pem
      tls_name: timetier.internal
    dashboard:
      host: 0.0.0.0
      tls_cert: /etc/timetier-tls/node.pem   # <- better one that your browsers trust
      tls_key: /etc/timetier-tls/node.key
    gateway:
      host: 0.0.0.0
      # <- Tokens cross the network of the Pods in clear, as behind an Ingress that ends TLS. Else mount a Secret in the
      # Pods of the zones, and set tls_cert and tls_key instead.
      allow_plain_http: true
    default_table: {cold_after: 30d, window: 30d}   # <-
---
# Keeps Kubernetes from draining machines of two zones at once, or of a second zone while the first still rejoins. It
# counts one Pod of each zone, and lets it be evicted only while the other two are ready.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: timetier
spec:
  minAvailable: 2               # maxUnavailable: 1 does not work with KubeRay
  selector:
    matchLabels: {ray.io/cluster: timetier, ray.io/node-type: worker}
    matchExpressions: [{key: ray.io/group, operator: In, values: [zone-a, zone-b, zone-c]}]
---
# Forbids the eviction of any further Pod of a zone. Only the Pod with the zone's gateway is ever ready, and the budget
# above would let one that is not ready go even while another zone is down. To drain the machine of such a Pod, delete
# the Pod yourself while `timetier status` says that all is well.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: timetier-further-pods
spec:
  maxUnavailable: 0
  selector:
    matchLabels: {ray.io/cluster: timetier, timetier: node}
    matchExpressions: [{key: ray.io/group, operator: NotIn, values: [zone-a, zone-b, zone-c]}]
---
# The dashboard, for browsers within the Kubernetes cluster, or with `kubectl port-forward svc/timetier-dashboard 8270`.
# `timetier dashboard` in the head prints the token that it asks for.
apiVersion: v1
kind: Service
metadata:
  name: timetier-dashboard
spec:
  selector: {ray.io/cluster: timetier, ray.io/node-type: head}
  ports:
    - {name: https, port: 8270}
---
# The HTTP gateways: the first of each zone, since further ones have other ports. They serve while the head is away.
# `timetier token create` in the head makes a token for http://timetier-gateway:8271.
apiVersion: v1
kind: Service
metadata:
  name: timetier-gateway
spec:
  selector: {ray.io/cluster: timetier, timetier: node}
  ports:
    - {name: http, port: 8271}
---
# Volumes: SSDs for the storage tier, cheap disks for the cold tier. With a storage class whose volumeBindingMode is
# WaitForFirstConsumer each is created in the zone of its Pod. Give the head's two a class that is replicated across
# zones, if there is one: else its Pod is away as long as its zone.
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: timetier-head}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: timetier-gcs}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 5Gi}}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: timetier-a}
spec:
  storageClassName: ssd         # <- also below
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 100Gi}}   # <- also below
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: timetier-b}
spec: {storageClassName: ssd, accessModes: [ReadWriteOnce], resources: {requests: {storage: 100Gi}}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: timetier-c}
spec: {storageClassName: ssd, accessModes: [ReadWriteOnce], resources: {requests: {storage: 100Gi}}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: timetier-a-cold}
spec: {storageClassName: hdd, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Ti}}}   # <- also below
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: timetier-b-cold}
spec: {storageClassName: hdd, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Ti}}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: timetier-c-cold}
spec: {storageClassName: hdd, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Ti}}}
