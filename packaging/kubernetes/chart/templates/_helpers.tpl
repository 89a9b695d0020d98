{{/* Name of the StatefulSet. Short enough for the suffixes that Kubernetes adds. */}}
{{- define "novacron.name" -}}
{{- $name := contains "novacron" .Release.Name | ternary .Release.Name (printf "novacron-%s" .Release.Name) -}}
{{- $name | trunc 50 | trimSuffix "-" -}}
{{- end }}

{{- define "novacron.selector" -}}
app.kubernetes.io/name: novacron
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "novacron.labels" -}}
{{ include "novacron.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end }}

{{/* Refuses values that would break a running cluster. `helm template` cannot see that cluster. */}}
{{- define "novacron.validate" -}}
{{- $name := include "novacron.name" . -}}
{{- $count := len .Values.members -}}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace $name -}}
  {{- if le (mul $count 2) (int64 .spec.replicas) -}}
    {{- fail (printf "cannot go from %v to %d members: the rest may have no quorum; remove fewer at a time" .spec.replicas $count) -}}
  {{- end -}}
{{- end -}}
{{- $files := (lookup "v1" "ConfigMap" .Release.Namespace $name).data | default dict -}}
{{- $seen := dict -}}
{{- range $index, $member := .Values.members -}}
  {{- if hasKey $seen .address -}}
    {{- fail (printf "two members have the address %s" .address) -}}
  {{- end -}}
  {{- $_ := set $seen .address true -}}
  {{- $old := get $files (printf "%s-%d.toml" $name $index) -}}
  {{- if and $old (not (contains (printf "\"%s:7410\"" .address) $old)) -}}
    {{- fail (printf "cannot change the address of member %d to %s: a member keeps the address that it joined with" $index .address) -}}
  {{- end -}}
{{- end -}}
{{- end }}
