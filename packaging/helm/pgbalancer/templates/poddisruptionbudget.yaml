{{- if and .Values.podDisruptionBudget (gt (include "pgbalancer.replicas" . | int) 1) }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "pgbalancer.metadata" . | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "pgbalancer.selector" . | nindent 6 }}
{{- end }}
