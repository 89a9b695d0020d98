{{- if .Values.serviceMonitor.enabled }}
{{- $secret := required "serviceMonitor.secret must name a Secret with `token` and `ca.crt`" .Values.serviceMonitor.secret }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "novacron.name" . }}
  labels:
    {{- include "novacron.labels" . | nindent 4 }}
    {{- with .Values.serviceMonitor.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  selector:
    matchLabels:
      {{- include "novacron.selector" . | nindent 6 }}
      app.kubernetes.io/component: peers
  endpoints:
    - port: api
      path: /metrics
      scheme: https
      interval: {{ .Values.serviceMonitor.interval }}
      authorization:
        credentials: { name: {{ quote $secret }}, key: token }
      tlsConfig:
        # Prometheus dials the pod's IP address. Every member's certificate has this name.
        serverName: localhost
        ca:
          secret: { name: {{ quote $secret }}, key: ca.crt }
      # The alert rules and dashboards in packaging/monitoring select these labels.
      relabelings:
        - { targetLabel: job, replacement: novacron }
        - { targetLabel: role, replacement: member }
{{- end }}
