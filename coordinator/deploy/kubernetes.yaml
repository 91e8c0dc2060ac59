# Three replicas with mutual TLS. README.md has the commands that create the secret `synod-tls` and the config map
# `synod-roles`.
apiVersion: v1
kind: Service
metadata:
  name: synod
  labels: &labels
    app.kubernetes.io/name: synod
spec:
  # Headless: peers and clients address each replica by its own name.
  clusterIP: None
  # A replica becomes ready only after it has reached its peers, so their names must resolve before that.
  publishNotReadyAddresses: true
  selector: *labels
  ports:
    - { name: grpc, port: 7401 }
    - { name: metrics, port: 7501 }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: synod
  labels: &labels
    app.kubernetes.io/name: synod
spec:
  maxUnavailable: 1
  selector:
    matchLabels: *labels
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: synod
  labels: &labels
    app.kubernetes.io/name: synod
spec:
  serviceName: synod
  # Scaling does not change the membership; see README.md.
  replicas: 3
  # By default, the second pod would wait for the first to be ready, which it cannot be without a quorum.
  podManagementPolicy: Parallel
  selector:
    matchLabels: *labels
  template:
    metadata:
      labels: *labels
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: *labels
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: topology.kubernetes.io/zone
                labelSelector:
                  matchLabels: *labels
      containers:
        - name: synod
          image: synod:0.1.0
          args: [start]
          env:
            - name: NAMESPACE
              valueFrom:
                fieldRef: { fieldPath: metadata.namespace }
            # The pod synod-0 is replica 1.
            - name: SYNOD_ORDINAL
              valueFrom:
                fieldRef: { fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']" }
            - name: SYNOD_PEERS
              value: >-
                1=synod-0.synod.$(NAMESPACE).svc:7401,
                2=synod-1.synod.$(NAMESPACE).svc:7401,
                3=synod-2.synod.$(NAMESPACE).svc:7401
            - { name: SYNOD_CLUSTER, value: shop }
            - { name: SYNOD_LISTEN, value: "0.0.0.0:7401" }
            - { name: SYNOD_METRICS_LISTEN, value: "0.0.0.0:7501" }
            - { name: SYNOD_LOG_FORMAT, value: json }
            - { name: SYNOD_DATA, value: /var/lib/synod }
            - { name: SYNOD_TLS_DIR, value: /etc/synod/tls }
            - { name: SYNOD_ROLES, value: /etc/synod/roles/roles.toml }
          ports:
            - { name: grpc, containerPort: 7401 }
            - { name: metrics, containerPort: 7501 }
          # Depends neither on peers nor on the time that it takes to read the log, so no startup probe is needed.
          livenessProbe:
            httpGet: { path: /livez, port: metrics }
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # Paces rolling updates and evictions: a replica is ready once it has a leader and has caught up.
          readinessProbe:
            httpGet: { path: /readyz, port: metrics }
            # The next replica to stop may transfer its leadership to this one, so DNS caches must have dropped this
            # pod's previous address by then. CoreDNS keeps it for up to 30 s. Evictions ignore `minReadySeconds`.
            initialDelaySeconds: 35
            periodSeconds: 2
            timeoutSeconds: 2
          # No limits: CPU throttling delays heartbeats, and memory grows with the transaction rate.
          resources:
            requests: { cpu: 500m, memory: 512Mi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          # Without `subPath`, so that a running replica sees new certificates and roles.
          volumeMounts:
            - { name: data, mountPath: /var/lib/synod }
            - { name: tls, mountPath: /etc/synod/tls, readOnly: true }
            - { name: roles, mountPath: /etc/synod/roles, readOnly: true }
      volumes:
        - name: tls
          secret: { secretName: synod-tls, defaultMode: 0440 }
        - name: roles
          configMap: { name: synod-roles }
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: { storage: 10Gi }
