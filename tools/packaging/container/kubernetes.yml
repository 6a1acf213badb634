# A three-node cluster on Kubernetes. First create the shared cluster key:
#
#     wallaby keygen cluster.key
#     kubectl create secret generic wallaby --from-file=cluster.key
#
# Then configure the archive. A new cluster restores from it, or starts empty if it is empty:
#
#     kubectl create secret generic wallaby-archive --from-literal=ARCHIVE=s3://bucket/path \
#         --from-literal=AWS_ACCESS_KEY_ID=... --from-literal=AWS_SECRET_ACCESS_KEY=... \
#         --from-literal=AWS_REGION=...
#     kubectl apply -f kubernetes.yml
#
# Clients in the cluster then use http://wallaby:4001. To add nodes, scale the StatefulSet up.
# Before scaling down, remove the highest-numbered nodes from the cluster; see `wallaby help cluster`.

# The client service, which routes only to ready nodes.
apiVersion: v1
kind: Service
metadata:
  name: wallaby
spec:
  selector: {app: wallaby}
  ports:
    - {name: http, port: 4001}
---
# The headless service, whose DNS names let the nodes find each other before they are ready.
apiVersion: v1
kind: Service
metadata:
  name: wallaby-nodes
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: wallaby}
  ports:
    - {name: http, port: 4001}
    - {name: raft, port: 4002, protocol: UDP}
---
# Writes need a quorum of two of the three nodes.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: wallaby
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: wallaby}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: wallaby
spec:
  serviceName: wallaby-nodes
  replicas: 3
  # No pod is ready until all three have bootstrapped the cluster, so they must start together.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: wallaby}
  template:
    metadata:
      labels: {app: wallaby}
    spec:
      # A node exits within 9 seconds of SIGTERM, even if the disk hangs.
      terminationGracePeriodSeconds: 15
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        # Gives the node's group access to the volumes.
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app: wallaby}
      containers:
        - name: wallaby
          # Replace with the image's name in your registry.
          image: wallaby
          env:
            - name: NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            - name: ARCHIVE
              valueFrom:
                secretKeyRef: {name: wallaby-archive, key: ARCHIVE}
          envFrom:
            - secretRef: {name: wallaby-archive}
          args:
            - -node-id=$(NAME)
            - -http-addr=0.0.0.0:4001
            - -http-adv-addr=$(NAME).wallaby-nodes:4001
            - -raft-addr=0.0.0.0:4002
            - -raft-adv-addr=$(NAME).wallaby-nodes:4002
            - -join=wallaby-0.wallaby-nodes:4002,wallaby-1.wallaby-nodes:4002,wallaby-2.wallaby-nodes:4002
            - -bootstrap-expect=3
            - -cluster-key=/etc/wallaby/cluster.key
            - -archive=$(ARCHIVE)
            - -auto-restore=$(ARCHIVE)
            - /data
          ports:
            - {name: http, containerPort: 4001}
            - {name: raft, containerPort: 4002, protocol: UDP}
          # Ready once the node has applied all writes committed before the probe. There is no
          # liveness probe: a node exits on a fatal error, and loss of quorum must not restart it.
          readinessProbe:
            httpGet: {path: "/readyz?sync&timeout=2s", port: http}
            periodSeconds: 5
            timeoutSeconds: 3
          resources:
            requests: {cpu: 100m, memory: 256Mi}
            limits: {memory: 1Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: key, mountPath: /etc/wallaby, readOnly: true}
      volumes:
        - name: key
          secret: {secretName: wallaby, defaultMode: 0400}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
