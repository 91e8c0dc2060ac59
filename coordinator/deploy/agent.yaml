# A service with its agent as a sidecar, for Kubernetes 1.29 or later. Replace the image, and create the secrets `orders-database`
# (with the key `url`) and `orders-tls` (from `synod cert issue service orders`).
apiVersion: apps/v1
kind: Deployment
metadata:
  name: orders
spec:
  replicas: 2
  selector:
    matchLabels: { app: orders }
  template:
    metadata:
      labels: { app: orders }
    spec:
      # Both containers get this group, which may use the socket.
      securityContext: { fsGroup: 10001, runAsNonRoot: true }
      # A sidecar starts before the application and stops after it.
      initContainers:
        - name: agent
          image: synod:0.1.0
          restartPolicy: Always
          args: [agent]
          env:
            - { name: SYNOD_NAME, value: orders } # Never the pod's name, or anything else that can change.
            # The replicas' certificate is valid only for these full names.
            - { name: SYNOD_ENDPOINTS, value: "synod-0.synod.shop.svc:7401,synod-1.synod.shop.svc:7401,synod-2.synod.shop.svc:7401" }
            # The agent reads the file for each login, so the secret can rotate. A `subPath` mount would never be updated.
            - { name: SYNOD_DATABASE_URL, value: "@/etc/synod/database/url" }
            - { name: SYNOD_TLS_DIR, value: /etc/synod/tls }
            - { name: SYNOD_METRICS_LISTEN, value: "0.0.0.0:7501" }
          livenessProbe: { httpGet: { path: /livez, port: 7501 } }
          readinessProbe: { httpGet: { path: /readyz, port: 7501 } }
          resources: { requests: { cpu: 100m, memory: 64Mi } }
          securityContext: { readOnlyRootFilesystem: true, allowPrivilegeEscalation: false }
          volumeMounts:
            - { name: socket, mountPath: /run/synod }
            - { name: database, mountPath: /etc/synod/database, readOnly: true }
            - { name: tls, mountPath: /etc/synod/tls, readOnly: true }
      containers:
        - name: orders
          image: orders:1.0
          volumeMounts:
            - { name: socket, mountPath: /run/synod }
      # The application's own shutdown, and 65 s for the agent's.
      terminationGracePeriodSeconds: 100
      volumes:
        - { name: socket, emptyDir: { medium: Memory } }
        - { name: database, secret: { secretName: orders-database, defaultMode: 0440 } }
        - { name: tls, secret: { secretName: orders-tls, defaultMode: 0440 } }
