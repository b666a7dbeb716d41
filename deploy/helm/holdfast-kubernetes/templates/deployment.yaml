{{- if not .Values.external }}
{{- $name := include "holdfast-kubernetes.name" . }}
{{- $image := printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) }}
{{- with .Values.image.digest }}
  {{- $image = printf "%s@%s" $.Values.image.repository . }}
{{- end -}}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ quote $name }}
  {{- include "holdfast-kubernetes.metadata" . | nindent 2 }}
spec:
  replicas: {{ int .Values.replicas }}
  selector:
    matchLabels: {{- include "holdfast-kubernetes.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "holdfast-kubernetes.labels" . | nindent 8 }}
        {{- range $key, $value := .Values.podLabels }}
        {{ quote $key }}: {{ quote $value }}
        {{- end }}
      annotations:
        # A new token replaces the pods.
        holdfast.internal/token-checksum: {{ include "holdfast-kubernetes.token" . | sha256sum | quote }}
        {{- range $key, $value := .Values.podAnnotations }}
        {{ quote $key }}: {{ quote $value }}
        {{- end }}
    spec:
      serviceAccountName: {{ quote $name }}
      enableServiceLinks: false
      # The image names the user, so that a platform which assigns user IDs can choose another one.
      securityContext:
        runAsNonRoot: true
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: controller
          image: {{ quote $image }}
          imagePullPolicy: {{ quote .Values.image.pullPolicy }}
          args:
            - --token-file=/etc/holdfast-kubernetes/token
            {{- range .Values.addresses }}
            - {{ printf "--address=%s" . | quote }}
            {{- end }}
            - {{ printf "--class=%s" .Values.class | quote }}
            {{- if .Values.defaultClass }}
            - --default-class
            {{- end }}
            {{- include "holdfast-kubernetes.options" . | indent 12 }}
            - {{ printf "--lease-name=%s" $name | quote }}
            - "--status-address=[::]:{{ int .Values.statusPort }}"
          ports:
            - name: status
              containerPort: {{ int .Values.statusPort }}
          livenessProbe:
            httpGet: {path: /livez, port: status}
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: status}
            timeoutSeconds: 5
            periodSeconds: 5
          terminationMessagePolicy: FallbackToLogsOnError
          resources: {{ .Values.resources | default dict | toJson }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: token
              mountPath: /etc/holdfast-kubernetes
              readOnly: true
      volumes:
        - name: token
          secret:
            secretName: {{ .Values.existingSecret | default $name | quote }}
            items:
              - {key: token, path: token}
      # This is only a preference, so that a cluster with one node can run and replace both replicas.
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{- include "holdfast-kubernetes.selector" . | nindent 14 }}
      {{- range $key, $value := pick .Values "affinity" "imagePullSecrets" "nodeSelector" "priorityClassName" "tolerations" }}
      {{- if $value }}
      {{ $key }}: {{ toJson $value }}
      {{- end }}
      {{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ quote $name }}
  {{- include "holdfast-kubernetes.metadata" . | nindent 2 }}
spec:
  maxUnavailable: 1
  # Pods that cannot reach the directors must not block a node's drain.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {{- include "holdfast-kubernetes.selector" . | nindent 6 }}
{{- if .Values.podMonitor }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ quote $name }}
  {{- include "holdfast-kubernetes.metadata" . | nindent 2 }}
spec:
  podMetricsEndpoints:
    - port: status
  selector:
    matchLabels: {{- include "holdfast-kubernetes.selector" . | nindent 6 }}
{{- end }}
{{- end }}
