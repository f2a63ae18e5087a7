apiVersion: v1
kind: Service
metadata:
  {{- include "pgbalancer.metadata" . | nindent 2 }}
  {{- with .Values.service.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  selector:
    {{- include "pgbalancer.selector" . | nindent 4 }}
  ports:
    - name: postgresql
      port: {{ .Values.service.port }}
      targetPort: postgresql
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name | trunc 52 }}-management
  {{- include "pgbalancer.labels" . | nindent 2 }}
spec:
  type: ClusterIP
  # In a pause no pod is ready, and `bctl resume` must reach one.
  publishNotReadyAddresses: true
  # Each pod has its own tokens.
  sessionAffinity: ClientIP
  selector:
    {{- include "pgbalancer.selector" . | nindent 4 }}
  ports:
    - name: http
      port: 8080
      targetPort: http
