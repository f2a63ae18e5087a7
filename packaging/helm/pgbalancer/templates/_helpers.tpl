{{- define "pgbalancer.selector" -}}
app.kubernetes.io/name: pgbalancer
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{- define "pgbalancer.metadata" -}}
name: {{ .Release.Name }}
{{ include "pgbalancer.labels" . }}
{{- end }}

{{- define "pgbalancer.labels" -}}
labels:
  {{- include "pgbalancer.selector" . | nindent 2 }}
  app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
  app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end }}

{{/* A quoted value. Numbers from a file are floats, which "quote" alone would write as 1e+07. Kubernetes turns $$ into $. */}}
{{- define "pgbalancer.value" -}}
{{ kindIs "float64" . | ternary (toJson .) . | quote | replace "$$" "$$$$" }}
{{- end }}

{{/* Not empty if pgbalancer promotes standbys. */}}
{{- define "pgbalancer.promotes" -}}
{{- $bySql := include "pgbalancer.isOn" (.Values.parameters.failover_by_sql | toString) }}
{{- if or $bySql .Values.parameters.failover_command }}true{{ end }}
{{- end }}

{{- define "pgbalancer.replicas" -}}
{{ kindIs "invalid" .Values.replicas | ternary (include "pgbalancer.promotes" . | empty | ternary 2 3) .Values.replicas }}
{{- end }}

{{/* The text of pool_hba.conf. The image puts the rules for rejectLoginRole before it. */}}
{{- define "pgbalancer.rules" -}}
# The first matching line applies.
{{- if .Values.poolHbaSecret }}
include /config/site_hba.conf
{{- else if .Values.poolHba }}
{{ .Values.poolHba }}
{{- else }}
local all all trust
host all all all scram-sha-256
{{- end }}
{{- end }}

{{/* Not empty if the value means "on". YAML turns an unquoted on into true. */}}
{{- define "pgbalancer.isOn" -}}
{{- if has (toString . | lower) (list "on" "true" "yes" "1") }}true{{ end }}
{{- end }}
