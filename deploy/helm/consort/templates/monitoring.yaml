{{- $name := include "consort.name" . }}
{{- $labels := merge (include "consort.labels" . | fromYaml) .Values.monitoring.labels }}
{{- if .Values.monitoring.serviceMonitor }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}
  labels: {{- toYaml $labels | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "consort.selector" . | nindent 6 }}
  endpoints:
    - port: admin
      interval: {{ .Values.monitoring.interval | quote }}
      authorization:
        credentials: { name: {{ include "consort.authSecret" . | quote }}, key: admin-password }
      {{- if .Values.tls.enabled }}
      scheme: https
      tlsConfig:
        # Prometheus dials pod addresses, which are not in the certificate.
        serverName: {{ $name }}-0
        ca:
          secret: { name: {{ include "consort.tlsSecret" . | quote }}, key: ca.crt }
      {{- end }}
      # The alerts expect one job per cluster, and instances that survive a new pod address.
      relabelings:
        - { action: replace, targetLabel: job, replacement: {{ printf "%s/%s" .Release.Namespace $name | quote }} }
        - { action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name] }
{{- end }}
{{- with .Values.monitoring.rules }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  labels: {{- toYaml $labels | nindent 4 }}
spec:
  groups: {{- required "monitoring.rules must be the text of a rule file; use --set-file" (fromYaml .).groups | toYaml | nindent 4 }}
{{- end }}
