{{- if gt (len .Values.members) 1 }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "novacron.name" . }}
  labels: {{- include "novacron.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "novacron.selector" . | nindent 6 }}
{{- end }}
