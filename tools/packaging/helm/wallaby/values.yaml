# `wallaby help kubernetes` explains these values by task.

image:
  # The image that you built from container/Containerfile and pushed to your registry.
  repository: wallaby
  # Defaults to the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  # The names of Secrets with registry credentials.
  pullSecrets: []

# The name that the archive records, so that no other release can write to it or take it over.
# Defaults to NAMESPACE/RELEASE. Set it to recover a release under another name or namespace.
clusterName: ""

voters:
  # 1, 3, 5 or 7. Three voters tolerate one failure, and five tolerate two.
  count: 3
  # To lower `count`, first remove the surplus members, then set this to the new count.
  confirmScaleDownTo: 0
  # Allows an upgrade while a voter is not ready, although that can interrupt the service.
  allowUnsafeUpgrade: false
  # How long a voter that is being deleted keeps running while a database needs it for its quorum.
  stopWaitSeconds: 300
  resources:
    requests: {cpu: 100m, memory: 256Mi}
    limits: {memory: 1Gi}
  nodeSelector: {}
  tolerations: []
  affinity: {}
  # Voters prefer different machines and zones. With `required`, a voter stays pending instead of
  # sharing a value of the node label `topologyKey` with another.
  antiAffinity: {required: false, topologyKey: kubernetes.io/hostname}
  # Further flags, each as one word: --fk, --log-level=debug.
  extraArgs: []

# Non-voting members behind their own Service.
readReplicas:
  count: 0
  resources:
    requests: {cpu: 100m, memory: 256Mi}
    limits: {memory: 1Gi}
  nodeSelector: {}
  tolerations: []
  affinity: {}
  antiAffinity: {required: false, topologyKey: kubernetes.io/hostname}
  extraArgs: []

# The volume of each node. Kubernetes does not allow changing these after the installation.
persistence:
  size: 10Gi
  # Defaults to the cluster's default StorageClass.
  storageClass: ""

# HTTPS for clients.
httpTLS:
  # A Secret with tls.crt, tls.key and ca.crt.
  secretName: ""

# Traffic between nodes is always encrypted and mutually authenticated. If neither Secret is named,
# the chart generates a certificate for this release.
nodeTLS:
  # A Secret with tls.crt, tls.key and ca.crt.
  secretName: ""
  # With secretName: the common name that peers must have. Set it if the CA also signs
  # certificates for other workloads, because each of those could otherwise act as a node.
  commonName: ""
  # Instead of certificates: a Secret with cluster.key, from `wallaby keygen`.
  clusterKeySecretName: ""

# If none of these is set, the first installation generates a password for the user admin.
auth:
  # Entries of the users file: {username: app, password: $argon2id$..., perms: [query, execute]}.
  users: []
  # Instead of `users`: a Secret with users.json and join-password.
  secretName: ""
  # Instead of any users: every client that can reach the Service has full access.
  open: false

# Continuous backup. Without `url` or `claimName`, the Secrets only serve `wallaby init --copy`.
archive:
  # An s3://, gs:// or az:// URL without credentials, or "off" to stop archiving deliberately.
  url: ""
  # Instead of `url`: a ReadWriteMany PersistentVolumeClaim.
  claimName: ""
  # A Secret whose keys become environment variables, such as AWS_ACCESS_KEY_ID.
  credentialsSecretName: ""
  # A Secret with archive.key, from `wallaby archive keygen`, to encrypt the archive.
  keySecretName: ""
  # The minimum length of the recovery window.
  keep: 30d

service:
  type: ClusterIP
  port: 4001
  annotations: {}

podDisruptionBudget:
  enabled: true

# Has the Prometheus Operator scrape /metrics on every pod.
serviceMonitor:
  enabled: false
  # The labels by which your Prometheus selects ServiceMonitors.
  labels: {}
  interval: 15s
  # With users: a Secret with the username and password of one who has the permission `status`.
  basicAuthSecretName: ""
  # With httpTLS: the endpoint's tlsConfig, such as `ca`. The chart supplies `serverName`.
  tlsConfig: {}

# The DNS suffix of the Kubernetes cluster.
clusterDomain: cluster.local
# An existing ServiceAccount, for example one that grants access to the archive.
serviceAccountName: ""
priorityClassName: ""
podAnnotations: {}
podLabels: {}
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  # Gives the node access to its volumes and Secrets.
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
extraEnv: []
extraVolumes: []
extraVolumeMounts: []
