{{- $name := include "novacron.name" . }}
{{- $peers := list }}
{{- range $index, $_ := .Values.members }}
{{- $peers = append $peers (printf "%s-%d.%s-peers.%s.svc.%s:7413" $name $index $name $.Release.Namespace $.Values.clusterDomain) }}
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  labels: {{- include "novacron.labels" . | nindent 4 }}
data:
  values.toml: {{ .Values.config | quote }}
  {{- range $index, $member := .Values.members }}
  {{ $name }}-{{ $index }}.toml: |
    name = "{{ $name }}-{{ $index }}"
    data_dir = "/var/lib/novacron/controlplane"
    advertise = "{{ .address }}:7410"
    api_advertise = "{{ .address }}:7411"

    [bootstrap]
    members = {{ toJson $peers }}
    listen = "0.0.0.0:7413"
    secret_file = "/run/secrets/novacron/secret"
    cluster_name = "{{ $.Values.bootstrap.clusterName }}"
    {{- if and $.Release.IsInstall $.Values.bootstrap.createCluster }}
    create_until_unix_s = {{ now | dateModify "1h" | unixEpoch }}
    {{- end }}
  {{- end }}
