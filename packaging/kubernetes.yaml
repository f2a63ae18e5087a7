---
# Source: pgbalancer/templates/poddisruptionbudget.yaml
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: pgbalancer
  labels:
    app.kubernetes.io/name: pgbalancer
    app.kubernetes.io/instance: pgbalancer
    app.kubernetes.io/version: "1.5.0"
    app.kubernetes.io/managed-by: Helm
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: pgbalancer
      app.kubernetes.io/instance: pgbalancer

---
# Source: pgbalancer/templates/role.yaml
apiVersion: v1
kind: ServiceAccount
metadata:
  name: pgbalancer
  labels:
    app.kubernetes.io/name: pgbalancer
    app.kubernetes.io/instance: pgbalancer
    app.kubernetes.io/version: "1.5.0"
    app.kubernetes.io/managed-by: Helm
---
# Source: pgbalancer/templates/configmap.yaml
apiVersion: v1
kind: ConfigMap
metadata:
  name: pgbalancer
  labels:
    app.kubernetes.io/name: pgbalancer
    app.kubernetes.io/instance: pgbalancer
    app.kubernetes.io/version: "1.5.0"
    app.kubernetes.io/managed-by: Helm
data:
  pool_hba.conf: |
    # The first matching line applies.
    local all all trust
    host all all all scram-sha-256

---
# Source: pgbalancer/templates/role.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: pgbalancer
  labels:
    app.kubernetes.io/name: pgbalancer
    app.kubernetes.io/instance: pgbalancer
    app.kubernetes.io/version: "1.5.0"
    app.kubernetes.io/managed-by: Helm
rules:
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    resourceNames: ["pgbalancer"]
    verbs: [get, create, update]
---
# Source: pgbalancer/templates/role.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: pgbalancer
  labels:
    app.kubernetes.io/name: pgbalancer
    app.kubernetes.io/instance: pgbalancer
    app.kubernetes.io/version: "1.5.0"
    app.kubernetes.io/managed-by: Helm
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: pgbalancer
subjects:
  - kind: ServiceAccount
    name: pgbalancer

---
# Source: pgbalancer/templates/service.yaml
apiVersion: v1
kind: Service
metadata:
  name: pgbalancer
  labels:
    app.kubernetes.io/name: pgbalancer
    app.kubernetes.io/instance: pgbalancer
    app.kubernetes.io/version: "1.5.0"
    app.kubernetes.io/managed-by: Helm
spec:
  type: ClusterIP
  selector:
    app.kubernetes.io/name: pgbalancer
    app.kubernetes.io/instance: pgbalancer
  ports:
    - name: postgresql
      port: 5432
      targetPort: postgresql
---
# Source: pgbalancer/templates/service.yaml
apiVersion: v1
kind: Service
metadata:
  name: pgbalancer-management
  labels:
    app.kubernetes.io/name: pgbalancer
    app.kubernetes.io/instance: pgbalancer
    app.kubernetes.io/version: "1.5.0"
    app.kubernetes.io/managed-by: Helm
spec:
  type: ClusterIP
  # In a pause no pod is ready, and `bctl resume` must reach one.
  publishNotReadyAddresses: true
  # Each pod has its own tokens.
  sessionAffinity: ClientIP
  selector:
    app.kubernetes.io/name: pgbalancer
    app.kubernetes.io/instance: pgbalancer
  ports:
    - name: http
      port: 8080
      targetPort: http

---
# Source: pgbalancer/templates/deployment.yaml
apiVersion: apps/v1
kind: Deployment
metadata:
  name: pgbalancer
  labels:
    app.kubernetes.io/name: pgbalancer
    app.kubernetes.io/instance: pgbalancer
    app.kubernetes.io/version: "1.5.0"
    app.kubernetes.io/managed-by: Helm
spec:
  replicas: 2
  selector:
    matchLabels:
      app.kubernetes.io/name: pgbalancer
      app.kubernetes.io/instance: pgbalancer
  template:
    metadata:
      labels:
        app.kubernetes.io/name: pgbalancer
        app.kubernetes.io/instance: pgbalancer
      annotations:
        checksum/pool-hba: a4c41541a51148d8c648d8afd5acdef9cb76e4efd4bca549d98a0fe170c1fdaa
    spec:
      serviceAccountName: pgbalancer
      securityContext:
        runAsNonRoot: true
        runAsUser: 1001
        fsGroup: 1001
        seccompProfile:
          type: RuntimeDefault
      # Includes preStop.
      terminationGracePeriodSeconds: 40
      containers:
        - name: pgbalancer
          image: "pgbalancer:1.5.0"
          imagePullPolicy: IfNotPresent
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          env:
            - name: LOGIN_USERNAME
              valueFrom: &username
                secretKeyRef:
                  name: pgbalancer-login
                  key: username
            - name: LOGIN_PASSWORD_FILE
              value: /config/login/password
            - name: PGBALANCER_VERBATIM_FILE
              value: /config/login/password
            - name: PGPOOL_PARAMS_WD_AUTHKEY
              valueFrom:
                secretKeyRef:
                  name: pgbalancer-login
                  key: password
            - name: PGPOOL_PARAMS_SR_CHECK_USER
              valueFrom: *username
            - name: PGPOOL_REJECTED_USER
              valueFrom: *username
            - name: PGPOOL_PARAMS_BACKEND_HOSTNAME0
              value: "postgres-0.postgres"
            - name: PGPOOL_PARAMS_BACKEND_PORT0
              value: "5432"
            - name: PGPOOL_PARAMS_BACKEND_WEIGHT0
              value: "1"
            - name: PGPOOL_PARAMS_BACKEND_HOSTNAME1
              value: "postgres-1.postgres"
            - name: PGPOOL_PARAMS_BACKEND_PORT1
              value: "5432"
            - name: PGPOOL_PARAMS_BACKEND_WEIGHT1
              value: "1"
            - name: PGPOOL_PARAMS_HOSTNAME0
              valueFrom:
                fieldRef:
                  fieldPath: status.podIP
            - name: PGPOOL_PARAMS_DRAIN_TIMEOUT
              value: "30"
            - name: PGPOOL_PARAMS_ENABLE_POOL_HBA
              value: "on"
            - name: PGPOOL_PARAMS_FAILOVER_ON_BACKEND_ERROR
              value: "off"
            - name: PGPOOL_PARAMS_NUM_INIT_CHILDREN
              value: "2"
            - name: PGPOOL_PARAMS_PORT
              value: "5432"
            - name: PGPOOL_PARAMS_PROFILE
              value: "recommended"
            - name: PGPOOL_PARAMS_READ_AFTER_WRITE
              value: "strict"
            - name: PGPOOL_PARAMS_REST_API_ALLOWED_HOSTS
              value: "pgbalancer-management,pgbalancer-management.default,pgbalancer-management.default.svc,pgbalancer-management.default.svc.cluster.local"
            - name: PGPOOL_PARAMS_REST_API_LISTEN_ADDRESSES
              value: "*"
            - name: PGPOOL_PARAMS_USE_WATCHDOG
              value: "on"
            - name: PGPOOL_PARAMS_WD_KUBERNETES_LEASE
              value: "pgbalancer"
            - name: PGPOOL_PARAMS_WD_LEADER_ELECTION
              value: "kubernetes"
          ports:
            - name: postgresql
              containerPort: 5432
            - name: http
              containerPort: 8080
            - name: members
              containerPort: 9010
          startupProbe:
            httpGet: &live
              path: /healthz
              port: http
            periodSeconds: 1
            failureThreshold: 60
          livenessProbe:
            httpGet: *live
          readinessProbe:
            httpGet:
              path: /readyz
              port: http
            # Clients can connect and wait during a failover, so only a longer one counts.
            periodSeconds: 2
            failureThreshold: 15
          lifecycle:
            preStop:
              exec:
                # Until the Service sends no more clients.
                command: [sleep, "5"]
          resources:
            limits:
              memory: 512Mi
            requests:
              cpu: 100m
              memory: 128Mi
          volumeMounts:
            - name: run
              mountPath: /opt/bitnami/pgpool/tmp
            - name: login
              mountPath: /config/login
              readOnly: true
            - name: pool-hba
              mountPath: /config/pool_hba.conf
              subPath: pool_hba.conf
              readOnly: true
      volumes:
        - name: run
          emptyDir:
            medium: Memory
        # Unlike a variable, a file follows the changes of its Secret.
        - name: login
          secret:
            secretName: pgbalancer-login
            defaultMode: 0440
            items:
              - {key: password, path: password}
        - name: pool-hba
          configMap:
            name: pgbalancer
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: pgbalancer
              app.kubernetes.io/instance: pgbalancer
