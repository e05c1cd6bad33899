{{- if not .Values.auth.existingSecret }}
{{- $name := include "consort.authSecret" . }}
{{- $stored := lookup "v1" "Secret" .Release.Namespace $name }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels: {{- include "consort.labels" . | nindent 4 }}
  annotations:
    # The volumes outlive the release, so their passwords do too.
    helm.sh/resource-policy: keep
data:
  {{- range list "password" "peer-secret" "admin-password" }}
  {{ . }}: {{ dig "data" . (randAlphaNum 43 | b64enc) $stored | quote }}
  {{- end }}
{{- end }}
