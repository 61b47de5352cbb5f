# `keylane forward` in the pod of the application that it posts to. It needs Kubernetes 1.33 or later.
#
# Set the images, the topics and the URL. Create the topic `orders-dead` and this Secret first:
#   kubectl create secret generic billing-kafka --from-file=client.properties
apiVersion: v1
kind: ConfigMap
metadata:
  name: billing-keylane
data:
  forward.toml: |
    topic = "orders"
    group = "billing"
    dead_letter_topic = "orders-dead"
    # Rules and pauses end with the pod, unless you create a state topic and name it here.
    # state_topic = "billing-state"
    to = "http://127.0.0.1:8080/orders"
    log_format = "json"

    [kafka]
    properties_file = "/etc/kafka/client.properties"

    [kafka.properties]
    # For a new group: a rebalance then pauses only the partitions that move.
    "partition.assignment.strategy" = "cooperative-sticky"
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: billing
spec:
  replicas: 2
  selector:
    matchLabels: { app: billing }
  template:
    metadata:
      labels: { app: billing }
    spec:
      # 30 s for the forwarder, and then 15 s for the application.
      terminationGracePeriodSeconds: 45
      # The application must start before the forwarder and stop after it, or each deployment would
      # interrupt running requests. Kubernetes does that for an init container that keeps running.
      initContainers:
        - name: billing
          image: example.com/billing:1.0
          restartPolicy: Always
          ports:
            - { name: http, containerPort: 8080 }
          startupProbe: { tcpSocket: { port: 8080 }, periodSeconds: 1, failureThreshold: 120 }
      containers:
        - name: keylane
          image: example.com/keylane:0.3.0
          args: [forward, --config, /etc/keylane/forward.toml]
          ports:
            - { name: probes, containerPort: 9464 }
          # There is no readiness probe, so that a broker outage does not take the application out of
          # its Service.
          livenessProbe: { httpGet: { path: /health/live, port: probes }, timeoutSeconds: 3 }
          resources:
            requests: { cpu: 100m, memory: 128Mi }
            # Room for a full backlog at the default `in_flight_bytes_max`.
            limits: { memory: 512Mi }
          securityContext:
            runAsNonRoot: true
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: { drop: [ALL] }
            seccompProfile: { type: RuntimeDefault }
          volumeMounts:
            - { name: config, mountPath: /etc/keylane, readOnly: true }
            - { name: kafka, mountPath: /etc/kafka, readOnly: true }
      volumes:
        - { name: config, configMap: { name: billing-keylane } }
        - { name: kafka, secret: { secretName: billing-kafka } }
