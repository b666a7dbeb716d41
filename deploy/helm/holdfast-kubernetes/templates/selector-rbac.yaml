{{- /* The account of the pods that label nodes. The directors' pods do not have it. */}}
{{- if include "holdfast-kubernetes.onNodes" . }}
{{- $name := printf "%s-selector" (include "holdfast-kubernetes.name" .) | quote }}
{{- $clusterRole := printf "%s:selector" (include "holdfast-kubernetes.clusterRole" .) | quote -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  {{- include "holdfast-kubernetes.metadata" . | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $clusterRole }}
  labels: {{- include "holdfast-kubernetes.labels" . | nindent 4 }}
rules:
  - apiGroups: [""]
    resources: [nodes]
    verbs: [list, watch, patch]
  # An uninstall updates the Services' conditions.
  - apiGroups: [""]
    resources: [services]
    verbs: [list]
  - apiGroups: [""]
    resources: [services/status]
    verbs: [patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  {{- include "holdfast-kubernetes.metadata" . | nindent 2 }}
rules:
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [create]
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    resourceNames: [{{ $name }}]
    verbs: [get, update]
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: ["{{ include "holdfast-kubernetes.name" . }}-members"]
    verbs: [get, update]
  # An uninstall stops the pods, and waits for them.
  - apiGroups: [apps]
    resources: [deployments, daemonsets]
    resourceNames: [{{ include "holdfast-kubernetes.name" . | quote }}, "{{ .Release.Name }}-director"]
    verbs: [delete]
  - apiGroups: [""]
    resources: [pods]
    verbs: [list]
{{- range $kind, $role := dict "ClusterRole" $clusterRole "Role" $name }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}Binding
metadata:
  name: {{ $role }}
  {{- if eq $kind "Role" }}
  namespace: {{ quote $.Release.Namespace }}
  {{- end }}
  labels: {{- include "holdfast-kubernetes.labels" $ | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: {{ $kind }}
  name: {{ $role }}
subjects:
  - kind: ServiceAccount
    name: {{ $name }}
    namespace: {{ quote $.Release.Namespace }}
{{- end }}
{{- end }}
