{{- $backup := .Values.backup | default dict }}
{{- if and $backup.destination $backup.existingClaim }}
{{- fail "backup.destination and backup.existingClaim are both set; set only one" }}
{{- else if or $backup.destination $backup.existingClaim }}
{{- $name := include "consort.name" . }}
{{- /* Another name keeps the pod out of the nodes' Services and disruption budget. */}}
{{- $selector := merge (dict "app.kubernetes.io/name" "consort-backup") (include "consort.selector" . | fromYaml) }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}-backup
  labels: {{- merge (dict) $selector (include "consort.labels" . | fromYaml) | toYaml | nindent 4 }}
spec:
  replicas: 1
  # A volume may allow only one pod.
  strategy: { type: Recreate }
  selector:
    matchLabels: {{- toYaml $selector | nindent 6 }}
  template:
    metadata:
      labels: {{- merge (dict) $selector .Values.podLabels | toYaml | nindent 8 }}
      {{- with .Values.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext: {{- toYaml .Values.podSecurityContext | nindent 8 }}
      {{- range $key := list "imagePullSecrets" "nodeSelector" "tolerations" "priorityClassName" "serviceAccountName" }}
      {{- with get $backup $key | default (get $.Values $key) }}
      {{ $key }}: {{ toJson . }}
      {{- end }}
      {{- end }}
      containers:
        - name: backup
          image: {{ include "consort.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args:
            - backup
            - follow
            - {{ $backup.destination | default "/backups/consort" | quote }}
            {{- range $backup.recipients }}
            {{- if not (hasPrefix "age1" .) }}
            {{- fail "backup.recipients takes public keys, which begin with age1" }}
            {{- end }}
            - {{ printf "--recipient=%s" . | quote }}
            {{- end }}
            {{- range $backup.flags }}
            - {{ quote . }}
            {{- end }}
          env:
            - { name: CONSORT_ADDR, value: "{{ $name }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}:6379" }
            - { name: CONSORT_PASSWORD_FILE, value: /etc/consort/auth/password }
            {{- if .Values.tls.enabled }}
            - { name: CONSORT_CACERT, value: /etc/consort/tls/ca.crt }
            {{- end }}
          {{- with $backup.envSecret }}
          envFrom:
            - secretRef: { name: {{ quote . }} }
          {{- end }}
          terminationMessagePolicy: FallbackToLogsOnError
          resources: {{- $backup.resources | default dict | toYaml | nindent 12 }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            # For `verify` and `restore` in this pod.
            - { name: temporary, mountPath: /var/tmp }
            - { name: auth, mountPath: /etc/consort/auth, readOnly: true }
            {{- if .Values.tls.enabled }}
            - { name: tls, mountPath: /etc/consort/tls, readOnly: true }
            {{- end }}
            {{- if $backup.existingClaim }}
            - { name: backups, mountPath: /backups }
            {{- end }}
      # The pod gets neither the peer secret nor the nodes' private key.
      volumes:
        - { name: temporary, emptyDir: {} }
        - name: auth
          secret:
            secretName: {{ $backup.passwordSecret | default (include "consort.authSecret" .) | quote }}
            items: [{ key: password, path: password }]
            defaultMode: 0440
        {{- if .Values.tls.enabled }}
        - name: tls
          secret:
            secretName: {{ include "consort.tlsSecret" . | quote }}
            items: [{ key: ca.crt, path: ca.crt }]
            defaultMode: 0440
        {{- end }}
        {{- with $backup.existingClaim }}
        - { name: backups, persistentVolumeClaim: { claimName: {{ quote . }} } }
        {{- end }}
{{- end }}
