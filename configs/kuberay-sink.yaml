# Run the sink on a schedule of Kubernetes, for a cluster that runs on KubeRay (kuberay.yaml), instead of by sink.every
# or sink.cron, which must be null. Each run is a Ray job in the existing RayCluster; the Pod of this CronJob submits
# it, prints its output, and exits with its status. Kubernetes keeps the last three Pods. Set the values marked with <-,
# then run:
#     kubectl apply -f kuberay-sink.yaml
apiVersion: batch/v1
kind: CronJob
metadata:
  name: timetier-sink
spec:
  schedule: "30 3 * * *"          # daily at 03:30
  timeZone: Etc/UTC               # <- IANA name, such as Europe/Berlin
  concurrencyPolicy: Forbid       # no run starts while another one is active
  startingDeadlineSeconds: 600    # after a longer delay a run is skipped until its next scheduled time
  successfulJobsHistoryLimit: 1
  failedJobsHistoryLimit: 2
  suspend: false                  # true = no further runs
  jobTemplate:
    spec:
      backoffLimit: 0             # no retries: the next run does the remaining work; `timetier status` has an alarm
      template:
        spec:
          restartPolicy: Never
          containers:
            - name: sink
              image: timetier:0.10.0   # <- the image of the RayCluster
              command:
                - ray
                - job
                - submit
                - --address=http://timetier-head-svc:8265   # <- RayCluster that `timetier up` used, then -head-svc
                - --
                - python
                - -m
                - timetier.jobs.sink
                - --namespace=timetier    # <- the cluster's `namespace`
                - --every=24h             # <- the longest time between two runs of `schedule`
              env:              # <- token of a RayCluster with authOptions; without them remove `env`
                - {name: RAY_AUTH_MODE, value: token}
                - name: RAY_AUTH_TOKEN
                  valueFrom: {secretKeyRef: {name: timetier, key: auth_token}}   # <- the RayCluster's name
              resources:
                requests: {cpu: 100m, memory: 256Mi}
                limits: {cpu: 500m, memory: 512Mi}
