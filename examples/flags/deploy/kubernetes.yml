# The flags service on Kubernetes.
#
#   kubectl create secret generic flags --from-literal=network-secret=$(smalti secret)
#   kubectl apply -f kubernetes.yml

# Gives each pod a DNS name. Pods must find each other before they are ready.
apiVersion: v1
kind: Service
metadata:
  name: flags-peers
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { app: flags }
  ports:
    - { name: smalti, port: 4433, protocol: UDP }
---
# Routes clients to ready pods.
apiVersion: v1
kind: Service
metadata:
  name: flags
spec:
  selector: { app: flags }
  ports:
    - { name: http, port: 80, targetPort: http }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: flags
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app: flags }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: flags
spec:
  serviceName: flags-peers
  # One pod alone has no quorum and never becomes ready, so pods must not wait for each other.
  podManagementPolicy: Parallel
  replicas: 3
  selector:
    matchLabels: { app: flags }
  template:
    metadata:
      labels: { app: flags }
    spec:
      # Longer than the 8 s of draining and the node's graceful departure window of 15 s.
      terminationGracePeriodSeconds: 30
      securityContext: { runAsNonRoot: true, fsGroup: 65532 }
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: DoNotSchedule
          labelSelector:
            matchLabels: { app: flags }
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: { app: flags }
      containers:
        - name: flags
          image: registry.example.com/smalti-flags:1
          env:
            - { name: SMALTI_NETWORK, value: flags }
            - { name: SMALTI_DATA_DIR, value: /data }
            - { name: SMALTI_LISTEN, value: "0.0.0.0:4433" }
            - { name: SMALTI_PROMETHEUS_ADDR, value: "0.0.0.0:9464" }
            - name: SMALTI_BOOTSTRAP
              value: flags-0.flags-peers:4433 flags-1.flags-peers:4433 flags-2.flags-peers:4433
            # Remove this variable if you run more than three replicas.
            - { name: SMALTI_BOOTSTRAP_WAIT, value: "0" }
            - name: SMALTI_NAME
              valueFrom:
                fieldRef: { fieldPath: metadata.name }
            - name: SMALTI_ZONE
              valueFrom:
                fieldRef: { fieldPath: "metadata.labels['topology.kubernetes.io/zone']" }
            - name: SMALTI_NETWORK_SECRET
              valueFrom:
                secretKeyRef: { name: flags, key: network-secret }
          ports:
            - { name: smalti, containerPort: 4433, protocol: UDP }
            - { name: http, containerPort: 8080 }
            - { name: metrics, containerPort: 9464 }
          readinessProbe:
            httpGet: { path: /readyz, port: http }
            periodSeconds: 2
          # The node reads its data directory before it opens this port.
          startupProbe:
            httpGet: { path: /livez, port: metrics }
            periodSeconds: 2
            failureThreshold: 300
          livenessProbe:
            httpGet: { path: /livez, port: metrics }
          volumeMounts:
            - { name: data, mountPath: /data }
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: { storage: 1Gi }
