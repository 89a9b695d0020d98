{{- if not .Values.bootstrap.existingSecret }}
{{- $name := printf "%s-bootstrap" (include "novacron.name" .) }}
{{- $old := (lookup "v1" "Secret" .Release.Namespace $name).data | default dict }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels: {{- include "novacron.labels" . | nindent 4 }}
data:
  secret: {{ $old.secret | default (randAlphaNum 48 | b64enc) | quote }}
{{- end }}
