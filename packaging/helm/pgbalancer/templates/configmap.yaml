{{- if .Values.poolHba }}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "pgbalancer.metadata" . | nindent 2 }}
data:
  pool_hba.conf: {{ .Values.poolHba | quote }}
{{- end }}
