apiVersion: v1
kind: Service
metadata:
  name: {{ include "consort.name" . }}
  labels: {{- include "consort.labels" . | nindent 4 }}
  {{- with .Values.service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  selector: {{- include "consort.selector" . | nindent 4 }}
  ports:
    - { name: client, port: 6379, targetPort: client }
---
apiVersion: v1
kind: Service
metadata:
  name: {{ include "consort.name" . }}-nodes
  labels: {{- include "consort.labels" . | nindent 4 }}
spec:
  clusterIP: None
  # Nodes must find each other before they can become ready.
  publishNotReadyAddresses: true
  selector: {{- include "consort.selector" . | nindent 4 }}
  ports:
    - { name: client, port: 6379, targetPort: client }
    - { name: peer, port: 7379, targetPort: peer }
    - { name: admin, port: 8379, targetPort: admin }
