# A service with the prefix `HOOKS` on Kafka.
#
# Set the image, and add a memory limit that leaves room for your handler.
# Create the state topic `hooks-state`, this ConfigMap and this Secret first:
#   kubectl create configmap hooks --from-file=hooks.toml
#   kubectl create secret generic hooks --from-literal=token="$(openssl rand -hex 32)"
# For permanent rules, add `rules.toml` to the ConfigMap, and name it in `HOOKS_RULES_FILE`.
# A ConfigMap is read-only, so commands cannot store their changes there.
#
# Inside a pod, run `keylane status --env-prefix HOOKS`. Elsewhere in the cluster, run
# `keylane status --admin hooks:9465` with the token in `KEYLANE_ADMIN_TOKEN`.
apiVersion: apps/v1
kind: StatefulSet
metadata: { name: hooks }
spec:
  replicas: 3
  serviceName: hooks
  podManagementPolicy: Parallel
  selector: { matchLabels: { app: hooks } }
  template:
    metadata: { labels: { app: hooks } }
    spec:
      # Five seconds above `stop_timeout`.
      terminationGracePeriodSeconds: 30
      containers:
        - name: hooks
          image: example.com/hooks:1.0
          env:
            - { name: HOOKS_CONFIG, value: /etc/hooks/hooks.toml }
            - { name: HOOKS_STATE_TOPIC, value: hooks-state }
            - { name: HOOKS_ADMIN__ADDRESS, value: "0.0.0.0:9465" }
            - name: HOOKS_ADMIN__TOKEN
              valueFrom: { secretKeyRef: { name: hooks, key: token } }
            - name: HOOKS_KAFKA__PROPERTIES__PARTITION_ASSIGNMENT_STRATEGY
              value: cooperative-sticky
            # Static membership: a restarted pod takes its partitions back without a rebalance.
            - name: HOOKS_KAFKA__PROPERTIES__GROUP_INSTANCE_ID
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
          livenessProbe: { httpGet: { path: /health/live, port: 9464 }, timeoutSeconds: 3 }
          readinessProbe: { httpGet: { path: /health/ready, port: 9464 }, timeoutSeconds: 3 }
          volumeMounts: [{ name: config, mountPath: /etc/hooks }]
      volumes: [{ name: config, configMap: { name: hooks } }]
---
# This name resolves to every member, ready or not, so the command reaches the whole group.
apiVersion: v1
kind: Service
metadata: { name: hooks }
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { app: hooks }
  ports: [{ name: admin, port: 9465 }]
