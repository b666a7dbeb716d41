{{- /* Only Helm itself can look an object up. Tools that apply a rendered chart would run this Job at once. */}}
{{- if and (include "holdfast-kubernetes.onNodes" .) (lookup "v1" "Namespace" "" "kube-system") }}
{{- $name := include "holdfast-kubernetes.name" . -}}
# The directors clean their nodes without this Job. It waits for them, removes the Nodes' labels, and reports the Services
# as not served.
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
          args:
            - "--release={{ .Release.Name }}"
            - {{ printf "--class=%s" .Values.class | quote }}
            - uninstall
            - {{ include "holdfast-kubernetes.installation" . | quote }}
          {{- include "holdfast-kubernetes.confined" list | nindent 10 }}
      {{- range $key, $value := pick .Values "imagePullSecrets" "nodeSelector" "tolerations" }}
      {{- if $value }}
      {{ $key }}: {{ toJson $value }}
      {{- end }}
      {{- end }}
{{- end }}
