{{/* The name of the objects and of the Lease. The release `holdfast` gets the controller's default Lease. */}}
{{- define "holdfast-kubernetes.name" -}}
{{ .Release.Name }}-kubernetes
{{- end }}

{{/* Releases in different namespaces may have the same name. Neither name can contain a colon. */}}
{{- define "holdfast-kubernetes.clusterRole" -}}
holdfast-kubernetes:{{ .Release.Namespace }}:{{ .Release.Name }}
{{- end }}

{{/* A Deployment's selector cannot be changed, so these labels contain no version. */}}
{{- define "holdfast-kubernetes.selector" -}}
app.kubernetes.io/name: holdfast-kubernetes
app.kubernetes.io/instance: {{ quote .Release.Name }}
{{- end }}

{{- define "holdfast-kubernetes.labels" -}}
{{ include "holdfast-kubernetes.selector" . }}
app.kubernetes.io/version: {{ quote .Chart.AppVersion }}
app.kubernetes.io/managed-by: {{ quote .Release.Service }}
{{- end }}

{{/* The namespace is explicit, because `helm template` does not add it. */}}
{{- define "holdfast-kubernetes.metadata" -}}
namespace: {{ quote .Release.Namespace }}
labels: {{- include "holdfast-kubernetes.labels" . | nindent 2 }}
{{- end }}

{{/* The token, without the byte order mark and the line end of its file. */}}
{{- define "holdfast-kubernetes.token" -}}
{{ .Values.token | default "" | trimPrefix "\ufeff" | trim }}
{{- end }}

{{/* The flags for pools, defaults and nodes, as a list. The kubelet would expand `$(NAME)` in an argument. */}}
{{- define "holdfast-kubernetes.options" -}}
{{- range .Values.pools }}
  {{- $pool := printf "--pool=name=%s,addresses=%s" .name (join ",addresses=" .addresses) }}
  {{- range .namespaces }}{{ $pool = printf "%s,namespace=%s" $pool . }}{{ end }}
- {{ printf "%s,auto-assign=%t,share-across-namespaces=%t" $pool (dig "autoAssign" true .) (dig "shareAcrossNamespaces" true .) | quote }}
{{- end }}
{{- range $key, $value := .Values.defaultAnnotations }}
- {{ printf "--default-annotation=%s=%s" $key $value | replace "$" "$$" | quote }}
{{- end }}
{{- range $key, $value := .Values.nodes }}
  {{- if $value }}
- {{ kindIs "bool" $value | ternary (print "--" (kebabcase $key)) (printf "--node-%s=%v" (kebabcase $key) $value) | quote }}
  {{- end }}
{{- end }}
{{- end }}

{{/* Not empty if the directors run on the nodes. The values of an earlier chart have no `directors`. */}}
{{- define "holdfast-kubernetes.onNodes" -}}
{{ if (.Values.directors | default dict).range }}true{{ end }}
{{- end }}

{{/* The directors' ranges, separated by commas. */}}
{{- define "holdfast-kubernetes.ranges" -}}
{{ .Values.directors.range | toStrings | join "," | nospace | splitList "," | compact | join "," }}
{{- end }}

{{/* Not empty if the controller serves the Services without a class. */}}
{{- define "holdfast-kubernetes.defaultClass" -}}
{{ if kindIs "bool" .Values.defaultClass | ternary .Values.defaultClass (include "holdfast-kubernetes.onNodes" .) }}true{{ end }}
{{- end }}

{{/* The value of the labels on the directors' nodes. */}}
{{- define "holdfast-kubernetes.installation" -}}
{{ .Release.Name }}.{{ .Release.Namespace | sha256sum | trunc 8 }}
{{- end }}

{{- define "holdfast-kubernetes.image" -}}
{{- $image := printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) }}
{{- with .Values.image.digest }}
  {{- $image = printf "%s@%s" $.Values.image.repository . }}
{{- end -}}
image: {{ quote $image }}
imagePullPolicy: {{ quote .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
{{- end }}

{{/* The flags of the controller that serves the Services, as a list. */}}
{{- define "holdfast-kubernetes.serviceFlags" -}}
- {{ printf "--class=%s" .Values.class | quote }}
{{- if include "holdfast-kubernetes.defaultClass" . }}
- --default-class
{{- end }}
{{- include "holdfast-kubernetes.options" . }}
- {{ printf "--lease-name=%s" (include "holdfast-kubernetes.name" .) | quote }}
{{- end }}

{{/* The security context of a container with the given capabilities. */}}
{{- define "holdfast-kubernetes.confined" -}}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
    {{- with . }}
    add: {{ toJson . }}
    {{- end }}
{{- end }}

{{/* The labels of a component's pods. They differ from the Deployment's selector, which must match no other pod. */}}
{{- define "holdfast-kubernetes.component" -}}
app.kubernetes.io/name: holdfast-{{ index . 1 }}
app.kubernetes.io/instance: {{ quote (first .).Release.Name }}
{{- end }}
