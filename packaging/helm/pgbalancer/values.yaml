# PostgreSQL servers, in any order: pgbalancer finds the primary. Fields: host, port (5432), weight (1).
servers:
  - host: postgres-0.postgres
  - host: postgres-1.postgres

# Secret with the keys username and password. This role logs in to the servers, checks them, and reads the password
# hashes of the clients' users. doc/quick-start.md creates it. A new password needs no restart.
loginSecret: pgbalancer-login

# Refuses clients that log in as the role of loginSecret, before any other access rule, because that role can read all
# password hashes. Set this to false only if applications or administrators must use the same role.
rejectLoginRole: true

# Secret with the keys username and password of an operator of the dashboard and the REST API. Without it, only bctl in
# a pod may change things, and other hosts get only the probes and the metrics.
adminSecret: ""

# Secret with the key password, by which the pods authenticate each other. Default: loginSecret. Set it if that
# password ever changes: old and new pods must know the same one.
memberSecret: ""

# Default: 2. With failover_by_sql or failover_command: 3, in a StatefulSet.
replicas: null

# The pods find each other and elect a leader by a Lease. Their role allows only that.
election: true

image:
  repository: pgbalancer
  tag: ""  # default: appVersion of the chart
  pullPolicy: IfNotPresent
imagePullSecrets: []

# Time in which a stopped pod closes its sessions. Transactions get at least half of it.
drainSeconds: 30

# Any parameters of pgbalancer.conf. With several replicas, read_after_write has a price either way:
#   strict (the default): standbys served only 7% of the reads in our benchmark.
#   members: they served 63%, but a pod serves only while it reaches the API of Kubernetes or all other pods.
parameters:
  profile: recommended
  # A pod without a CPU limit sees all processors of its host.
  num_init_children: 2
  # An operator or Patroni promotes standbys, not pgbalancer. It only follows them.
  failover_on_backend_error: "off"

# Secret with tls.crt and tls.key for connections of clients.
tlsSecret: ""

# Secret or ConfigMap with the CA certificates of the servers. With one, the default of sslmode is verify-full.
serverCA:
  secret: ""
  configMap: ""
  key: ca.crt

# Secret with tls.crt and tls.key that all connections to the servers present.
clientCertificateSecret: ""

# libpq's sslmode for all servers. Without serverCA, verify-full trusts the public CAs.
sslmode: ""

# Text of pool_hba.conf; a change restarts the pods. Default: scram-sha-256 for all clients, and trust inside the pod.
poolHba: ""
# Secret with the key pool_hba.conf, instead of poolHba: for rules with passwords. Restart the pods after a change.
poolHbaSecret: ""

# Service for clients. The REST API and the metrics have the Service NAME-management, inside the cluster only.
service:
  type: ClusterIP
  port: 5432
  annotations: {}

resources:
  requests:
    cpu: 100m
    memory: 128Mi
  limits:
    memory: 512Mi

# With more than one replica, a drained host stops at most one at a time.
podDisruptionBudget: true
# For the Prometheus operator.
serviceMonitor: false

# Further variables, volumes and mounts of the container, as in a Pod.
extraEnv: []
extraEnvFrom: []
extraVolumes: []
extraVolumeMounts: []

# Of the Deployment or StatefulSet.
annotations: {}
# For example the cloud role with which backend_password_command gets its tokens.
serviceAccountAnnotations: {}
podAnnotations: {}
podLabels: {}
nodeSelector: {}
tolerations: []
affinity: {}
