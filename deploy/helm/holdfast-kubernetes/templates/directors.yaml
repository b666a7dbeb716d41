{{- if include "holdfast-kubernetes.onNodes" . }}
{{- $name := include "holdfast-kubernetes.name" . }}
{{- $directors := .Values.directors }}
{{- $peers := $directors.bgp.peers }}
{{- /* A JSON value is also a TOML value. */}}
{{- $lines := list }}
{{- range $key, $value := $directors.settings }}
  {{- $lines = append $lines (printf "%s = %s" $key (toJson $value)) }}
{{- end }}
{{- if $peers }}
  {{- $lines = concat $lines (list "[announce]" "manage-routes = false" (printf "local-as = %s" (toJson $directors.bgp.localAS))) }}
{{- end }}
{{- range $peers }}
  {{- $lines = append $lines "[[announce.peer]]" }}
  {{- range $key, $value := . }}
    {{- $lines = append $lines (printf "%s = %s" $key (toJson $value)) }}
  {{- end }}
{{- end }}
{{- $capabilities := list "NET_ADMIN" "NET_RAW" "BPF" "PERFMON" "SYS_NICE" "IPC_LOCK" -}}
# The selector writes the member list and the directors' secret into this Secret.
apiVersion: v1
kind: Secret
metadata:
  name: "{{ $name }}-members"
  {{- include "holdfast-kubernetes.metadata" . | nindent 2 }}
type: Opaque
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: "{{ .Release.Name }}-director"
  {{- include "holdfast-kubernetes.metadata" . | nindent 2 }}
spec:
  updateStrategy:
    rollingUpdate: {maxUnavailable: 1, maxSurge: 0}
  # A restarted director protects other directors' connections only after some seconds.
  minReadySeconds: 10
  selector:
    matchLabels: {{- include "holdfast-kubernetes.component" (list . "director") | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "holdfast-kubernetes.component" (list . "director") | nindent 8 }}
        {{- range $key, $value := .Values.podLabels }}
        {{ quote $key }}: {{ quote $value }}
        {{- end }}
      annotations:
        kubectl.kubernetes.io/default-container: director
        {{- range $key, $value := .Values.podAnnotations }}
        {{ quote $key }}: {{ quote $value }}
        {{- end }}
    spec:
      serviceAccountName: {{ quote $name }}
      nodeSelector:
        holdfast.internal/director: {{ include "holdfast-kubernetes.installation" . | quote }}
      tolerations: [{operator: Exists}]
      priorityClassName: system-node-critical
      hostNetwork: true
      enableServiceLinks: false
      imagePullSecrets: {{ .Values.imagePullSecrets | default list | toJson }}
      # With BGP, a stop may wait for `convergence-time`.
      terminationGracePeriodSeconds: {{ if $peers }}120{{ else }}30{{ end }}
      containers:
        - name: director
          {{- include "holdfast-kubernetes.image" . | nindent 10 }}
          command: [/usr/bin/holdfastd]
          env:
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            # The container `controller` writes this file.
            - {name: HOLDFAST_PEERS_FILE, value: /run/holdfast-peers}
            - {name: HOLDFAST_PEERS_AUTHORITATIVE, value: "true"}
            - {name: HOLDFAST_SECRET_FILE, value: /etc/holdfast/members/secret}
            - {name: HOLDFAST_NODE_FILE, value: "/etc/holdfast/members/node_$(NODE_NAME)"}
            - {name: HOLDFAST_RANGE, value: {{ include "holdfast-kubernetes.ranges" . | quote }}}
            - {name: HOLDFAST_NODE, value: {{ join "\n" $lines | replace "$" "$$" | quote }}}
          ports:
            - {name: metrics, containerPort: 9411}
          startupProbe:
            httpGet: {path: /livez, port: metrics}
            timeoutSeconds: 5
            periodSeconds: 2
            failureThreshold: 150
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            timeoutSeconds: 5
            failureThreshold: 3
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            timeoutSeconds: 5
            periodSeconds: 3
          resources: {{ $directors.resources | default dict | toJson }}
          {{- include "holdfast-kubernetes.confined" (empty $peers | ternary $capabilities (append $capabilities "NET_BIND_SERVICE")) | nindent 10 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/holdfast}
            - {name: run, mountPath: /run}
            - {name: memory, mountPath: /run/holdfast-memory}
            - {name: members, mountPath: /etc/holdfast/members, readOnly: true}
            {{- if $directors.filesSecret }}
            - {name: files, mountPath: /etc/holdfast/files, readOnly: true}
            {{- end }}
            {{- if $peers }}
            - {name: tun, mountPath: /dev/net/tun}
            {{- end }}
        # This container has no readiness probe, because an upgrade replaces all unready pods at once.
        - name: controller
          {{- include "holdfast-kubernetes.image" . | nindent 10 }}
          command: [/usr/bin/holdfast-kubernetes]
          args:
            - "--status-address=[::]:{{ int .Values.statusPort }}"
            - --owner=k8s
            - "--member-list={{ $name }}-members"
            - "--release={{ .Release.Name }}"
            {{- include "holdfast-kubernetes.serviceFlags" . | nindent 12 }}
          ports:
            - {name: status, containerPort: {{ int .Values.statusPort }}}
          livenessProbe:
            httpGet: {path: /livez, port: status}
            timeoutSeconds: 5
            failureThreshold: 6
          resources: {{ .Values.resources | default dict | toJson }}
          {{- include "holdfast-kubernetes.confined" list | nindent 10 }}
          volumeMounts:
            - {name: run, mountPath: /run}
      volumes:
        - name: data
          hostPath: {path: /var/lib/holdfast-node, type: DirectoryOrCreate}
        - name: run
          emptyDir: {medium: Memory}
        # Unlike an emptyDir, this volume keeps the sessions of a pod that is killed and replaced.
        - name: memory
          hostPath: {path: /run/holdfast-memory, type: DirectoryOrCreate}
        - name: members
          secret: {secretName: "{{ $name }}-members", defaultMode: 256}
        {{- with $directors.filesSecret }}
        - name: files
          secret: {secretName: {{ quote . }}, defaultMode: 256}
        {{- end }}
        {{- if $peers }}
        - name: tun
          hostPath: {path: /dev/net/tun, type: CharDevice}
        {{- end }}
{{- end }}
