# Scales `service.yaml` to one pod per 5,000 runnable messages. It needs KEDA and Prometheus.
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata: { name: hooks }
spec:
  scaleTargetRef: { kind: StatefulSet, name: hooks }
  minReplicaCount: 1    # the members export the metric
  maxReplicaCount: 12   # the number of partitions
  triggers:
    - type: prometheus
      metadata:
        serverAddress: http://prometheus:9090
        query: sum(avg_over_time(keylane_runnable_messages{job="hooks"}[2m]))
        threshold: "5000"
