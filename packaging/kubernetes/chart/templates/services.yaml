{{- $name := include "novacron.name" . }}
# Members become ready only after they have found each other, so every Service includes unready pods.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-peers
  labels:
    {{- include "novacron.labels" . | nindent 4 }}
    app.kubernetes.io/component: peers
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "novacron.selector" . | nindent 4 }}
  ports:
    - { name: api, port: 7411, targetPort: api }
    - { name: bootstrap, port: 7413, targetPort: bootstrap }
{{- range $index, $member := .Values.members }}
---
# Agents keep a session with each member, so one load-balanced address would not do.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-{{ $index }}
  labels: {{- include "novacron.labels" $ | nindent 4 }}
  {{- with merge (dict) (.annotations | default dict) $.Values.service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ $.Values.service.type }}
  {{- if eq $.Values.service.type "LoadBalancer" }}
  externalTrafficPolicy: {{ $.Values.service.externalTrafficPolicy }}
  {{- with $.Values.service.loadBalancerClass }}
  loadBalancerClass: {{ quote . }}
  {{- end }}
  {{- with $.Values.service.loadBalancerSourceRanges }}
  loadBalancerSourceRanges: {{ toJson . }}
  {{- end }}
  {{- end }}
  {{- with .externalIPs }}
  externalIPs: {{ toJson . }}
  {{- end }}
  publishNotReadyAddresses: true
  selector:
    {{- include "novacron.selector" $ | nindent 4 }}
    statefulset.kubernetes.io/pod-name: {{ $name }}-{{ $index }}
  ports:
    - { name: quic, port: 7410, targetPort: quic, protocol: UDP }
    - { name: fallback, port: 7410, targetPort: fallback, protocol: TCP }
    - { name: api, port: 7411, targetPort: api, protocol: TCP }
{{- end }}
