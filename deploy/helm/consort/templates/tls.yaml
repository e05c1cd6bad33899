{{- $name := include "consort.name" . }}
{{- $names := include "consort.certificateNames" . }}
{{- if and .Values.tls.existingSecret .Values.tls.issuerRef }}
{{- fail "tls.existingSecret and tls.issuerRef are both set; set only one" }}
{{- else if and (not .Values.tls.enabled) (or .Values.tls.existingSecret .Values.tls.issuerRef) }}
{{- fail "tls.existingSecret and tls.issuerRef need tls.enabled" }}
{{- else if .Values.tls.issuerRef }}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}
  labels: {{- include "consort.labels" . | nindent 4 }}
spec:
  secretName: {{ include "consort.tlsSecret" . }}
  issuerRef: {{- toYaml .Values.tls.issuerRef | nindent 4 }}
  commonName: {{ $name }}
  dnsNames: {{ $names }}
  usages: [digital signature, server auth, client auth]
  privateKey: { algorithm: ECDSA, size: 256, rotationPolicy: Always }
{{- else if and .Values.tls.enabled (not .Values.tls.existingSecret) }}
{{- $stored := lookup "v1" "Secret" .Release.Namespace (include "consort.tlsSecret" .) }}
{{- $ca := dict }}
{{- with (lookup "v1" "Secret" .Release.Namespace (printf "%s-ca" $name)).data }}
{{- $ca = buildCustomCert (get . "tls.crt") (get . "tls.key") }}
{{- else }}
{{- if $stored }}
{{- fail (printf "the Secret %s-ca is missing, and clients would not trust a new CA. Restore it, set tls.existingSecret, or delete %s-tls too" $name $name) }}
{{- end }}
{{- $ca = genCA (printf "%s CA" $name) 3650 }}
{{- end }}
{{- /* The certificate is kept until its inputs change or half of its life is over. */}}
{{- $inputs := list $names $ca.Cert .Values.tls.days | toJson | sha256sum }}
{{- $renewAt := dig "metadata" "annotations" "consort/renew-at" "0" $stored | int64 }}
{{- $data := $stored.data }}
{{- if or (ne $inputs (dig "metadata" "annotations" "consort/inputs" "" $stored)) (ge (now | unixEpoch | int64) $renewAt) }}
{{- $issued := genSignedCert $name (list "127.0.0.1") (fromJsonArray $names) (int .Values.tls.days) $ca }}
{{- $data = dict "tls.crt" (b64enc $issued.Cert) "tls.key" (b64enc $issued.Key) "ca.crt" (b64enc $ca.Cert) }}
{{- $renewAt = add (now | unixEpoch) (mul .Values.tls.days 12 3600) }}
{{- end }}
# No pod mounts the CA's key.
apiVersion: v1
kind: Secret
type: kubernetes.io/tls
metadata:
  name: {{ $name }}-ca
  labels: {{- include "consort.labels" . | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
data:
  tls.crt: {{ b64enc $ca.Cert }}
  tls.key: {{ b64enc $ca.Key }}
---
apiVersion: v1
kind: Secret
type: kubernetes.io/tls
metadata:
  name: {{ include "consort.tlsSecret" . }}
  labels: {{- include "consort.labels" . | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
    consort/inputs: {{ quote $inputs }}
    consort/renew-at: {{ quote $renewAt }}
data: {{- toYaml $data | nindent 2 }}
{{- end }}
