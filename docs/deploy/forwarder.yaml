# `keylane forward` alone: it reads the topic `orders` and posts to the Service `billing`.
#
# Set the image, the topics and the URL. Create the topic `orders-dead` and this Secret first:
#   kubectl create secret generic billing-forwarder \
#     --from-file=client.properties --from-literal=token="$(openssl rand -hex 32)"
apiVersion: v1
kind: ConfigMap
metadata:
  name: billing-forwarder
data:
  forward.toml: |
    topic = "orders"
    group = "billing"
    dead_letter_topic = "orders-dead"
    # Rules and pauses end with the pod, unless you create a state topic and name it here.
    # state_topic = "billing-state"
    to = "http://billing:8080/orders"
    log_format = "json"

    [admin]
    address = "0.0.0.0:9465"

    [kafka]
    properties_file = "/etc/kafka/client.properties"

    [kafka.properties]
    # For a new group: a rebalance then pauses only the partitions that move.
    "partition.assignment.strategy" = "cooperative-sticky"
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: billing-forwarder
spec:
  replicas: 2
  selector:
    matchLabels: { app: billing-forwarder }
  template:
    metadata:
      labels: { app: billing-forwarder }
    spec:
      # Five seconds above `stop_timeout`.
      terminationGracePeriodSeconds: 30
      automountServiceAccountToken: false
      # A Service called `keylane-forward` would otherwise add variables that look like settings.
      enableServiceLinks: false
      containers:
        - name: keylane
          image: example.com/keylane:0.3.0
          args: [forward, --config, /etc/keylane/forward.toml]
          env:
            - name: KEYLANE_FORWARD_ADMIN__TOKEN
              valueFrom: { secretKeyRef: { name: billing-forwarder, key: token } }
            # For `kubectl exec deploy/billing-forwarder -- keylane status`.
            - name: KEYLANE_ADMIN_TOKEN
              valueFrom: { secretKeyRef: { name: billing-forwarder, key: token } }
            - { name: KEYLANE_ADMIN, value: "billing-forwarder:9465" }
          ports:
            - { name: probes, containerPort: 9464 }
            - { name: admin, containerPort: 9465 }
          livenessProbe: { httpGet: { path: /health/live, port: probes }, timeoutSeconds: 3 }
          readinessProbe: { httpGet: { path: /health/ready, port: probes }, timeoutSeconds: 3 }
          resources:
            requests: { cpu: 250m, memory: 128Mi }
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
        - { name: config, configMap: { name: billing-forwarder } }
        - name: kafka
          secret:
            secretName: billing-forwarder
            items: [{ key: client.properties, path: client.properties }]
---
# This name resolves to every member, ready or not, so the command reaches the whole group.
apiVersion: v1
kind: Service
metadata:
  name: billing-forwarder
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { app: billing-forwarder }
  ports:
    - { name: admin, port: 9465 }
