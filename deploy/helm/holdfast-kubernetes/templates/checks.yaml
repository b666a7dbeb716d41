{{- /* The rules for values that need a clearer message than values.schema.json can give. */}}
{{- if include "holdfast-kubernetes.onNodes" . }}
  {{- if or .Values.external .Values.token .Values.existingSecret .Values.addresses }}
    {{- fail "directors.range starts directors on the nodes; remove the values external, token, existingSecret and addresses" }}
  {{- else if or (not .Values.image.repository) (hasSuffix "/holdfast-kubernetes" .Values.image.repository) }}
    {{- fail "directors need the image holdfast; copy holdfast.tar from `make image` to your registry, and pass --set image.repository=REGISTRY/holdfast" }}
  {{- end }}
{{- else if dig "bgp" "peers" list (.Values.directors | default dict) }}
  {{- fail "directors.bgp.peers needs directors.range" }}
{{- else if .Values.external }}
  {{- if or .Values.token .Values.existingSecret .Values.addresses .Values.image.repository }}
    {{- fail "external=true starts no pods; remove the values token, existingSecret, addresses and image" }}
  {{- end }}
  {{- if or .Values.podMonitor (include "holdfast-kubernetes.options" .) }}
    {{- fail "external=true starts no pods; remove podMonitor, and give pools, defaultAnnotations and nodes as the controllers' flags" }}
  {{- end }}
{{- else if not .Values.image.repository }}
  {{- fail "image.repository is not set; copy the archive from `make image` to your registry, and pass --set image.repository=REGISTRY/holdfast-kubernetes" }}
{{- else if and .Values.token .Values.existingSecret }}
  {{- fail "token and existingSecret are both set; remove one of them" }}
{{- else if not (or .Values.existingSecret (regexMatch "^hfa1-[[:graph:]]+$" (include "holdfast-kubernetes.token" .))) }}
  {{- fail "directors.range is not set, and token is missing or is not a Holdfast token; for directors on machines of their own, save the output of `holdfast token add NAME --role owner --owner OWNER` and pass --set-file token=FILE, or set existingSecret" }}
{{- end }}
{{- range .Values.addresses }}
  {{- if gt (splitList ":" . | last | atoi) 65535 }}
    {{- fail (printf "addresses contains %s; the highest port is 65535" .) }}
  {{- end }}
{{- end }}
{{- range include "holdfast-kubernetes.labels" . | fromYaml | keys }}
  {{- if hasKey ($.Values.podLabels | default dict) . }}
    {{- fail (printf "the chart sets the label %s; remove it from podLabels" .) }}
  {{- end }}
{{- end }}
