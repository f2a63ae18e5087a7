apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "pgbalancer.metadata" . | nindent 2 }}
data:
  pool_hba.conf: |
    {{- include "pgbalancer.rules" . | trim | nindent 4 }}
