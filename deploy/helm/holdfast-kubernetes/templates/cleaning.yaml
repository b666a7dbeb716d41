{{- if include "holdfast-kubernetes.onNodes" . }}
{{- $name := include "holdfast-kubernetes.name" . }}
{{- $installation := include "holdfast-kubernetes.installation" . | quote -}}
# Runs once on each node that a director has left, and then removes the node's label.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: "{{ .Release.Name }}-cleaner"
  {{- include "holdfast-kubernetes.metadata" . | nindent 2 }}
spec:
  selector:
    matchLabels: {{- include "holdfast-kubernetes.component" (list . "cleaner") | nindent 6 }}
  template:
    metadata:
      labels: {{- include "holdfast-kubernetes.component" (list . "cleaner") | nindent 8 }}
    spec:
      serviceAccountName: "{{ $name }}-selector"
      nodeSelector:
        holdfast.internal/former-director: {{ $installation }}
      tolerations: [{operator: Exists}]
      priorityClassName: system-node-critical
      hostNetwork: true
      enableServiceLinks: false
      imagePullSecrets: {{ .Values.imagePullSecrets | default list | toJson }}
      initContainers:
        - name: purge
          {{- include "holdfast-kubernetes.image" . | nindent 10 }}
          command: [/usr/bin/holdfastd, --purge, /var/lib/holdfast-node]
          {{- include "holdfast-kubernetes.confined" (list "NET_ADMIN" "NET_RAW" "IPC_LOCK") | nindent 10 }}
          volumeMounts:
            # Only a mount of the parent folder can remove the director's folder.
            - {name: parent, mountPath: /var/lib}
            - {name: memory, mountPath: /run/holdfast-memory}
      containers:
        - name: release
          {{- include "holdfast-kubernetes.image" . | nindent 10 }}
          command: [/usr/bin/holdfast-kubernetes, release, $(NODE_NAME)]
          env:
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
          {{- include "holdfast-kubernetes.confined" list | nindent 10 }}
      volumes:
        - name: parent
          hostPath: {path: /var/lib, type: Directory}
        - name: memory
          hostPath: {path: /run/holdfast-memory, type: DirectoryOrCreate}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: "{{ .Release.Name }}-uninstall"
  {{- include "holdfast-kubernetes.metadata" . | nindent 2 }}
  annotations:
    helm.sh/hook: pre-delete
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  template:
    metadata:
      labels: {{- include "holdfast-kubernetes.component" (list . "uninstall") | nindent 8 }}
    spec:
      serviceAccountName: "{{ $name }}-selector"
      restartPolicy: OnFailure
      enableServiceLinks: false
      securityContext: {runAsUser: 65532}
      containers:
        - name: uninstall
          {{- include "holdfast-kubernetes.image" . | nindent 10 }}
          command: [/usr/bin/holdfast-kubernetes]
          args: ["--member-list={{ $name }}-members", {{ printf "--class=%s" .Values.class | quote }}, uninstall, {{ $installation }}]
          {{- include "holdfast-kubernetes.confined" list | nindent 10 }}
      {{- range $key, $value := pick .Values "imagePullSecrets" "nodeSelector" "tolerations" }}
      {{- if $value }}
      {{ $key }}: {{ toJson $value }}
      {{- end }}
      {{- end }}
{{- end }}
