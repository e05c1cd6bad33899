{{- include "consort.checkScaleDown" . }}
{{- $name := include "consort.name" . }}
{{- $scheme := ternary "HTTPS" "HTTP" .Values.tls.enabled }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "consort.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.replicas }}
  serviceName: {{ $name }}-nodes
  # No pod becomes ready alone. Updates still replace one pod at a time.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "consort.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{- merge (include "consort.selector" . | fromYaml) .Values.podLabels | toYaml | nindent 8 }}
      {{- with .Values.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: {{ add 60 .Values.shutdownDelaySeconds }}
      securityContext: {{- toYaml .Values.podSecurityContext | nindent 8 }}
      {{- range $key := list "imagePullSecrets" "nodeSelector" "tolerations" "priorityClassName" "serviceAccountName" }}
      {{- with get $.Values $key }}
      {{ $key }}: {{ toJson . }}
      {{- end }}
      {{- end }}
      affinity:
        podAntiAffinity:
          {{- if eq .Values.spread.machines "required" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{- include "consort.selector" . | nindent 18 }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {{- include "consort.selector" . | nindent 20 }}
          {{- end }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: {{ ternary "DoNotSchedule" "ScheduleAnyway" (eq .Values.spread.zones "required") }}
          labelSelector:
            matchLabels: {{- include "consort.selector" . | nindent 14 }}
      containers:
        - name: consort
          image: {{ include "consort.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args:
            - server
            {{- include "consort.flags" (dict "settings" .Values.config "prefix" "") | indent 12 }}
          env:
            - name: CONSORT_NAME
              valueFrom:
                fieldRef: { fieldPath: metadata.name }
            # Empty unless Kubernetes copies this label from the machine.
            - name: CONSORT_ZONE
              valueFrom:
                fieldRef: { fieldPath: "metadata.labels['topology.kubernetes.io/zone']" }
            # The namespace tells two clusters apart when one gets a former address of the other.
            - { name: CONSORT_CLUSTER, value: {{ printf "%s.%s" $name .Release.Namespace | trunc 64 | quote }} }
            - { name: CONSORT_NODES, value: {{ include "consort.founders" . | quote }} }
            # The volume's root belongs to root and may hold lost+found; the node owns this subfolder.
            - { name: CONSORT_DATA, value: /var/lib/consort/data }
            - { name: CONSORT_LISTEN_CLIENT, value: "{{ .Values.listenHost }}:6379" }
            - { name: CONSORT_LISTEN_PEER, value: "{{ .Values.listenHost }}:7379" }
            - { name: CONSORT_ADMIN_LISTEN, value: "{{ .Values.listenHost }}:8379" }
            - { name: CONSORT_PASSWORD_FILE, value: /etc/consort/auth/password }
            - { name: CONSORT_PEER_SECRET_FILE, value: /etc/consort/auth/peer-secret }
            - { name: CONSORT_ADMIN_PASSWORD_FILE, value: /etc/consort/auth/admin-password }
            {{- if .Values.tls.enabled }}
            - { name: CONSORT_TLS_CERT_FILE, value: /etc/consort/tls/tls.crt }
            - { name: CONSORT_TLS_KEY_FILE, value: /etc/consort/tls/tls.key }
            - { name: CONSORT_TLS_CA_FILE, value: /etc/consort/tls/ca.crt }
            # Clients log in with passwords, so a certificate of another issuer must not get them refused.
            - { name: CONSORT_TLS_CLIENT_CERTIFICATES, value: "off" }
            - { name: CONSORT_CACERT, value: /etc/consort/tls/ca.crt }
            {{- end }}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - { name: client, containerPort: 6379 }
            - { name: peer, containerPort: 7379 }
            - { name: admin, containerPort: 8379 }
          # A started pod counts as available only once its copies are complete, which paces updates and
          # evictions. This probe never gives up, because a restart does not help a node that waits or copies.
          # A pod that restarts during a partial outage must still join the Service.
          startupProbe:
            httpGet: { path: "/health/ready?allow=outage", port: admin, scheme: {{ $scheme }} }
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 1000000000
          # /health/ready would take pods out of the Service during every rebalancing.
          readinessProbe:
            httpGet: { path: /health/serving, port: admin, scheme: {{ $scheme }} }
            periodSeconds: 3
            timeoutSeconds: 3
          livenessProbe:
            httpGet: { path: /health/live, port: admin, scheme: {{ $scheme }} }
            timeoutSeconds: 5
            failureThreshold: 6
          lifecycle:
            preStop:
              exec:
                command: [sleep, {{ .Values.shutdownDelaySeconds | quote }}]
          terminationMessagePolicy: FallbackToLogsOnError
          resources: {{- toYaml .Values.resources | nindent 12 }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: data, mountPath: /var/lib/consort }
            - { name: auth, mountPath: /etc/consort/auth, readOnly: true }
            {{- if .Values.tls.enabled }}
            - { name: tls, mountPath: /etc/consort/tls, readOnly: true }
            {{- end }}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: auth
          secret: { secretName: {{ include "consort.authSecret" . | quote }}, defaultMode: 0440 }
        {{- if .Values.tls.enabled }}
        - name: tls
          secret: { secretName: {{ include "consort.tlsSecret" . | quote }}, defaultMode: 0440 }
        {{- end }}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: { storage: {{ .Values.persistence.size | quote }} }
