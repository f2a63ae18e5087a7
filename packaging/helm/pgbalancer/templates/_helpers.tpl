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

{{/* A quoted value. Numbers from a file are floats, which "quote" alone would write as 1e+07. */}}
{{- define "pgbalancer.value" -}}
{{ kindIs "float64" . | ternary (toJson .) . | quote }}
{{- end }}

{{/* Not empty if pgbalancer promotes standbys. */}}
{{- define "pgbalancer.promotes" -}}
{{- $bySql := has (.Values.parameters.failover_by_sql | toString | lower) (list "on" "true" "yes" "1") }}
{{- if or $bySql .Values.parameters.failover_command }}true{{ end }}
{{- end }}

{{- define "pgbalancer.replicas" -}}
{{ kindIs "invalid" .Values.replicas | ternary (include "pgbalancer.promotes" . | empty | ternary 2 3) .Values.replicas }}
{{- end }}
