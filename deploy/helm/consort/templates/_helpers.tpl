{{/* The name always contains "consort", which the alert rules expect of a job. */}}
{{- define "consort.name" -}}
{{- $name := ternary .Release.Name (printf "%s-consort" .Release.Name) (contains "consort" .Release.Name) -}}
{{- if not (regexMatch "^[a-z][-a-z0-9]{0,51}$" $name) -}}
{{- fail (printf "%s cannot name a StatefulSet and its Service; accepted: up to 52 letters, digits or '-', beginning with a letter" $name) -}}
{{- end -}}
{{- $name -}}
{{- end }}

{{- define "consort.selector" -}}
app.kubernetes.io/name: consort
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "consort.labels" -}}
{{ include "consort.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end }}

{{- define "consort.image" -}}
{{- $repository := required "set image.repository to where you have pushed the image" .Values.image.repository -}}
{{ $repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
{{- end }}

{{/* The domain under which each pod has its name. */}}
{{- define "consort.domain" -}}
{{ include "consort.name" . }}-nodes.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* Only the first pods are founders, so that scaling does not change the pods and restart them. */}}
{{- define "consort.founders" -}}
{{- range $index := until (int (min .Values.replicas (max 3 (.Values.config.replication_factor | default 3)))) -}}
{{- $pod := printf "%s-%d" (include "consort.name" $) $index -}}
{{- $host := printf "%s.%s" $pod (include "consort.domain" $) -}}
{{ if $index }},{{ end }}{{ $pod }}={{ $host }}:6379/{{ $host }}:7379
{{- end -}}
{{- end }}

{{/* Turns nested settings into flags. Unlike a variable, a misspelled flag is an error. */}}
{{- define "consort.flags" -}}
{{- range $key, $value := .settings }}
{{- if kindIs "map" $value }}
{{- include "consort.flags" (dict "settings" $value "prefix" (printf "%s%s." $.prefix $key)) }}
{{- else if regexMatch "(?i)(password|secret)$" $key }}
{{- fail (printf "config.%s%s would be visible in the pod; use auth.existingSecret, or extraEnv with a secretKeyRef" $.prefix $key) }}
{{- else if not (kindIs "invalid" $value) }}
- {{ printf "--set=%s%s=%s" $.prefix $key (ternary $value (toJson $value) (kindIs "string" $value)) | quote }}
{{- end }}
{{- end }}
{{- end }}

{{- define "consort.authSecret" -}}
{{ .Values.auth.existingSecret | default (printf "%s-auth" (include "consort.name" .)) }}
{{- end }}

{{- define "consort.tlsSecret" -}}
{{ .Values.tls.existingSecret | default (printf "%s-tls" (include "consort.name" .)) }}
{{- end }}

{{/* A node's certificate must list its name. The spare names let `kubectl scale` add pods. */}}
{{- define "consort.certificateNames" -}}
{{- $name := include "consort.name" . -}}
{{- $names := list "localhost" (printf "*.%s" (include "consort.domain" .)) -}}
{{- range $service := list $name (printf "%s-nodes" $name) -}}
{{- $host := printf "%s.%s" $service $.Release.Namespace -}}
{{- $names = concat $names (list $service $host (printf "%s.svc" $host) (printf "%s.svc.%s" $host $.Values.clusterDomain)) -}}
{{- end -}}
{{- range until (int (max 32 .Values.replicas)) -}}
{{- $names = append $names (printf "%s-%d" $name .) -}}
{{- end -}}
{{- concat $names .Values.tls.extraNames | toJson -}}
{{- end }}

{{/* Stopping members can take a partition's majority. A removed node is not ready, so it passes. */}}
{{- define "consort.checkScaleDown" -}}
{{- $name := include "consort.name" . -}}
{{- $running := lookup "apps/v1" "StatefulSet" .Release.Namespace $name | dig "spec" "replicas" 0 -}}
{{- range untilStep (int .Values.replicas) (int $running) 1 -}}
{{- $pod := printf "%s-%d" $name . -}}
{{- range lookup "v1" "Pod" $.Release.Namespace $pod | dig "status" "conditions" list -}}
{{- if and (eq .type "Ready") (eq .status "True") -}}
{{- fail (printf "%s is still a member. Keep replicas=%d, or first run: consort ctl node remove %s --wait" $pod (int $running) $pod) -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- end }}
