{{- include "novacron.validate" . }}
{{- $name := include "novacron.name" . }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "novacron.labels" . | nindent 4 }}
spec:
  replicas: {{ len .Values.members }}
  serviceName: {{ $name }}-peers
  # No member is ready without a quorum, so they must start together.
  podManagementPolicy: Parallel
  # Lets a restarted member catch up before the next one stops.
  minReadySeconds: 15
  selector:
    matchLabels: {{- include "novacron.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "novacron.labels" . | nindent 8 }}
      annotations:
        checksum/config: {{ sha256sum .Values.config | quote }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      automountServiceAccountToken: false
      # A member would read service links such as NOVACRON_0_PORT as unknown configuration keys.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        # The default policy would make the private keys group-readable at every start.
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: member
          {{- with .Values.image }}
          image: "{{ .repository }}{{ if .digest }}@{{ .digest }}{{ else }}:{{ .tag | default $.Chart.AppVersion }}{{ end }}"
          imagePullPolicy: {{ .pullPolicy }}
          {{- end }}
          args: [run]
          env:
            - name: POD_NAME
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - { name: quic, containerPort: 7410, protocol: UDP }
            - { name: fallback, containerPort: 7410, protocol: TCP }
            - { name: api, containerPort: 7411, protocol: TCP }
            - { name: bootstrap, containerPort: 7413, protocol: TCP }
          # The API starts only after the member has joined. An hour leaves time for a restore.
          startupProbe:
            httpGet: { path: /health, port: api, scheme: HTTPS }
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 720
          livenessProbe:
            httpGet: { path: /health, port: api, scheme: HTTPS }
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: { path: /health/ready, port: api, scheme: HTTPS }
            periodSeconds: 5
            timeoutSeconds: 5
          resources: {{- toYaml .Values.resources | nindent 12 }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: data, mountPath: /var/lib/novacron }
            - { name: config, mountPath: /etc/novacron/controlplane.toml, subPathExpr: $(POD_NAME).toml, readOnly: true }
            - { name: overrides, mountPath: /etc/novacron/controlplane.d, readOnly: true }
            - { name: bootstrap, mountPath: /run/secrets/novacron, readOnly: true }
            - { name: tmp, mountPath: /tmp }
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: config
          configMap: { name: {{ $name }} }
        - name: overrides
          configMap:
            name: {{ $name }}
            items: [{ key: values.toml, path: values.toml }]
        - name: bootstrap
          secret:
            secretName: {{ .Values.bootstrap.existingSecret | default (printf "%s-bootstrap" $name) | quote }}
            defaultMode: 0440
        - name: tmp
          emptyDir: {}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      affinity:
        {{- if .Values.affinity }}
        {{- toYaml .Values.affinity | nindent 8 }}
        {{- else }}
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{- include "novacron.selector" . | nindent 18 }}
        {{- end }}
      {{- range $key := list "nodeSelector" "tolerations" "topologySpreadConstraints" "priorityClassName" }}
      {{- with get $.Values $key }}
      {{ $key }}: {{ toJson . }}
      {{- end }}
      {{- end }}
      {{- with .Values.image.pullSecrets }}
      imagePullSecrets: {{ toJson . }}
      {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: { storage: {{ .Values.persistence.size }} }
