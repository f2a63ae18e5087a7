{{- $promotes := include "pgbalancer.promotes" . }}
{{- $hasCA := or .Values.serverCA.secret .Values.serverCA.configMap }}
{{- $sslmode := .Values.sslmode | default (empty $hasCA | ternary "" "verify-full") }}
{{- if and .Values.serverCA.secret .Values.serverCA.configMap }}{{ fail "set only one of serverCA.secret and serverCA.configMap" }}{{ end }}
{{- if and .Values.poolHba .Values.poolHbaSecret }}{{ fail "set only one of poolHba and poolHbaSecret" }}{{ end }}
{{- if not (include "pgbalancer.isOn" (dig "enable_pool_hba" "on" .Values.parameters | toString)) }}
{{- fail "parameters.enable_pool_hba must stay on, or no access rule would apply; use poolHba to admit clients" }}
{{- end }}
{{- if and (eq $sslmode "verify-ca") (not $hasCA) }}{{ fail "sslmode verify-ca needs serverCA; for a public CA, use verify-full" }}{{ end }}
{{- /* Certificates with their keys. Their mounts have no subPath, which would hide a renewal. */}}
{{- $pairs := dict }}
{{- with .Values.tlsSecret }}{{ $pairs = set $pairs "tls" . }}{{ end }}
{{- with .Values.clientCertificateSecret }}{{ $pairs = set $pairs "client" . }}{{ end }}
{{- $replicas := include "pgbalancer.replicas" . | int -}}
apiVersion: apps/v1
{{- /* A majority needs members that keep their names. */}}
kind: {{ empty $promotes | ternary "Deployment" "StatefulSet" }}
metadata:
  {{- include "pgbalancer.metadata" . | nindent 2 }}
  {{- with .Values.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  replicas: {{ $replicas }}
  {{- if $promotes }}
  serviceName: {{ .Release.Name }}
  podManagementPolicy: Parallel
  {{- end }}
  selector:
    matchLabels:
      {{- include "pgbalancer.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "pgbalancer.selector" . | nindent 8 }}
        {{- with .Values.podLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      {{- $annotations := deepCopy (.Values.podAnnotations | default dict) }}
      annotations:
        {{- include "pgbalancer.rules" . | sha256sum | set $annotations "checksum/pool-hba" | toYaml | nindent 8 }}
    spec:
      {{- if or .Values.election .Values.serviceAccountAnnotations }}
      serviceAccountName: {{ .Release.Name }}
      {{- end }}
      {{- if not .Values.election }}
      automountServiceAccountToken: false
      {{- end }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 1001
        fsGroup: 1001
        seccompProfile:
          type: RuntimeDefault
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      # Includes preStop.
      terminationGracePeriodSeconds: {{ add .Values.drainSeconds 10 }}
      containers:
        - name: pgbalancer
          image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          env:
            - name: LOGIN_USERNAME
              valueFrom: &username
                secretKeyRef:
                  name: {{ required "loginSecret must name a Secret" .Values.loginSecret }}
                  key: username
            - name: LOGIN_PASSWORD_FILE
              value: /config/login/password
            - name: PGBALANCER_VERBATIM_FILE
              value: /config/login/password
            - name: PGPOOL_PARAMS_WD_AUTHKEY
              valueFrom:
                secretKeyRef:
                  name: {{ .Values.memberSecret | default .Values.loginSecret }}
                  key: password
            {{- with $secret := .Values.adminSecret }}
            {{- range $variable, $key := dict "USER" "username" "PASSWORD" "password" }}
            - name: PGPOOL_PCP_{{ $variable }}
              valueFrom:
                secretKeyRef:
                  name: {{ $secret }}
                  key: {{ $key }}
            {{- end }}
            {{- end }}
            - name: PGPOOL_PARAMS_SR_CHECK_USER
              valueFrom: *username
            {{- if .Values.rejectLoginRole }}
            - name: PGPOOL_REJECTED_USER
              valueFrom: *username
            {{- end }}
            {{- range $number, $server := required "servers must not be empty" .Values.servers }}
            - name: PGPOOL_PARAMS_BACKEND_HOSTNAME{{ $number }}
              value: {{ $server.host | quote }}
            - name: PGPOOL_PARAMS_BACKEND_PORT{{ $number }}
              value: {{ $server.port | default 5432 | quote }}
            - name: PGPOOL_PARAMS_BACKEND_WEIGHT{{ $number }}
              value: {{ hasKey $server "weight" | ternary $server.weight 1 | include "pgbalancer.value" }}
            {{- end }}
            {{- $management := printf "%s-management" (trunc 52 .Release.Name) }}
            {{- $qualified := printf "%s.%s" $management .Release.Namespace }}
            {{- $defaults := dict
              "port" 5432
              "enable_pool_hba" "on"
              "drain_timeout" .Values.drainSeconds
              "read_after_write" (gt $replicas 1 | ternary "strict" "global")
              "rest_api_allowed_hosts" (printf "%s,%s,%s.svc,%s.svc.cluster.local" $management $qualified $qualified $qualified)
              "rest_api_listen_addresses" "*" }}
            {{- /* With another profile, the image would check no server, and the probes would find no REST API. */}}
            {{- if ne (.Values.parameters.profile | toString | lower) "recommended" }}
            {{- range $name, $value := dict "health_check_period" 1 "sr_check_period" 10 "rest_api_enabled" "on" }}
            {{- if not (hasKey $.Values.parameters $name) }}{{ $defaults = set $defaults $name $value }}{{ end }}
            {{- end }}
            {{- if not .Values.parameters.health_check_user }}
            - name: PGPOOL_PARAMS_HEALTH_CHECK_USER
              valueFrom: *username
            {{- end }}
            {{- end }}
            {{- with $sslmode }}
            {{- $file := empty $hasCA | ternary "/etc/ssl/certs/ca-certificates.crt" "/config/server-ca/ca.crt" }}
            {{- $defaults = merge $defaults (dict "backend_sslmode" . "backend_sslrootcert" $file) }}
            {{- end }}
            {{- if .Values.clientCertificateSecret }}
            {{- $defaults = merge $defaults (dict "backend_sslcert" "/config/client/tls.crt" "backend_sslkey" "/config/client/tls.key") }}
            {{- end }}
            {{- if .Values.election }}
            {{- $defaults = merge $defaults (dict "use_watchdog" "on" "wd_leader_election" "kubernetes" "wd_kubernetes_lease" .Release.Name) }}
            - name: PGPOOL_PARAMS_HOSTNAME0
              valueFrom:
                fieldRef:
                  fieldPath: status.podIP
            {{- end }}
            {{- range $name, $value := merge (deepCopy .Values.parameters) $defaults }}
            - name: PGPOOL_PARAMS_{{ upper $name }}
              value: {{ include "pgbalancer.value" $value }}
            {{- end }}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          {{- with .Values.extraEnvFrom }}
          envFrom:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          ports:
            - name: postgresql
              containerPort: {{ .Values.parameters.port | default 5432 }}
            - name: http
              containerPort: {{ .Values.parameters.rest_api_port | default 8080 }}
            - name: members
              containerPort: {{ .Values.parameters.wd_channel_port | default 9010 }}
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
            {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - name: run
              mountPath: /opt/bitnami/pgpool/tmp
            - name: login
              mountPath: /config/login
              readOnly: true
            {{- range $name, $_ := $pairs }}
            - name: {{ $name }}
              mountPath: /config/{{ $name }}
              readOnly: true
            {{- end }}
            {{- if $hasCA }}
            - name: server-ca
              mountPath: /config/server-ca
              readOnly: true
            {{- end }}
            - name: pool-hba
              mountPath: /config/pool_hba.conf
              subPath: pool_hba.conf
              readOnly: true
            {{- if .Values.poolHbaSecret }}
            - name: site-hba
              mountPath: /config/site_hba.conf
              subPath: pool_hba.conf
              readOnly: true
            {{- end }}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: run
          emptyDir:
            medium: Memory
        # Unlike a variable, a file follows the changes of its Secret.
        - name: login
          secret:
            secretName: {{ .Values.loginSecret }}
            defaultMode: 0440
            items:
              - {key: password, path: password}
        {{- range $name, $secret := $pairs }}
        - name: {{ $name }}
          secret:
            secretName: {{ $secret }}
            defaultMode: 0440
        {{- end }}
        {{- if $hasCA }}
        - name: server-ca
          {{- if .Values.serverCA.secret }}
          secret:
            secretName: {{ .Values.serverCA.secret }}
          {{- else }}
          configMap:
            name: {{ .Values.serverCA.configMap }}
          {{- end }}
            # The private key of the CA may be in the same object.
            items:
              - {key: {{ .Values.serverCA.key | quote }}, path: ca.crt}
        {{- end }}
        - name: pool-hba
          configMap:
            name: {{ .Release.Name }}
        {{- if .Values.poolHbaSecret }}
        - name: site-hba
          secret:
            secretName: {{ .Values.poolHbaSecret }}
            defaultMode: 0440
            # A missing key must stop the pod, instead of leaving the default rules.
            items:
              - {key: pool_hba.conf, path: pool_hba.conf}
        {{- end }}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              {{- include "pgbalancer.selector" . | nindent 14 }}
      {{- range $field := list "nodeSelector" "tolerations" "affinity" }}
      {{- with index $.Values $field }}
      {{ $field }}:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- end }}
