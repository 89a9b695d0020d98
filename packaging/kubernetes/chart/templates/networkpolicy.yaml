{{- if .Values.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "novacron.name" . }}
  labels: {{- include "novacron.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "novacron.selector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {{- include "novacron.selector" . | nindent 14 }}
      ports:
        - { port: 7410, protocol: UDP }
        - { port: 7410, protocol: TCP }
        - { port: 7411, protocol: TCP }
        - { port: 7413, protocol: TCP }
    - ports:
        - { port: 7410, protocol: UDP }
        - { port: 7410, protocol: TCP }
      {{- with .Values.networkPolicy.hosts }}
      from: {{ toJson . }}
      {{- end }}
    - ports:
        - { port: 7411, protocol: TCP }
      {{- with .Values.networkPolicy.clients }}
      from: {{ toJson . }}
      {{- end }}
{{- end }}
