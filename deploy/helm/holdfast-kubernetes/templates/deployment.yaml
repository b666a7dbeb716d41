{{- if not .Values.external }}
{{- $name := include "holdfast-kubernetes.name" . }}
{{- $onNodes := include "holdfast-kubernetes.onNodes" . -}}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ quote $name }}
  {{- include "holdfast-kubernetes.metadata" . | nindent 2 }}
spec:
  replicas: {{ int .Values.replicas }}
  {{- if $onNodes }}
  # A selector with a wrong range is unready, and must not hold up its replacement.
  strategy:
    type: Recreate
  {{- end }}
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
      serviceAccountName: "{{ $name }}{{ if $onNodes }}-selector{{ end }}"
      enableServiceLinks: false
      # The controller's own image names the user, so that a platform which assigns user IDs can choose another one.
      securityContext:
        runAsNonRoot: true
        {{- if $onNodes }}
        runAsUser: 65532
        {{- end }}
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: controller
          {{- include "holdfast-kubernetes.image" . | nindent 10 }}
          command: [/usr/bin/holdfast-kubernetes]
          args:
            - "--status-address=[::]:{{ int .Values.statusPort }}"
            {{- if $onNodes }}
            {{- include "holdfast-kubernetes.options" . | indent 12 }}
            - "--lease-name={{ $name }}-selector"
            - "--member-list={{ $name }}-members"
            - select
            - {{ include "holdfast-kubernetes.installation" . | quote }}
            - "--directors={{ int .Values.directors.count }}"
            {{- range include "holdfast-kubernetes.ranges" . | splitList "," }}
            - "--range={{ . }}"
            {{- end }}
            {{- else }}
            - --token-file=/etc/holdfast-kubernetes/token
            {{- range .Values.addresses }}
            - {{ printf "--address=%s" . | quote }}
            {{- end }}
            {{- include "holdfast-kubernetes.serviceFlags" . | nindent 12 }}
            {{- end }}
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
          resources: {{ .Values.resources | default dict | toJson }}
          {{- include "holdfast-kubernetes.confined" list | nindent 10 }}
          {{- if not $onNodes }}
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
          {{- end }}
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
    {{- if $onNodes }}
    - port: metrics
    {{- end }}
  selector:
    matchLabels:
      app.kubernetes.io/instance: {{ quote .Release.Name }}
    matchExpressions:
      - {key: app.kubernetes.io/name, operator: In, values: [holdfast-kubernetes, holdfast-director]}
{{- end }}
{{- end }}
