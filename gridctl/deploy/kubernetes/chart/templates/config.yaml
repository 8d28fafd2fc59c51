apiVersion: v1
kind: Secret  # notify.toml may hold the URL of a webhook
metadata:
  name: {{ .Release.Name }}-config
  namespace: {{ quote .Release.Namespace }}
data:
  fleet.toml: {{ include "gridctl.fleet" . | b64enc }}
  {{- range $name, $text := pick .Values.config "policy" "notify" }}
  {{- if $text }}
  {{ $name }}.toml: {{ b64enc $text | quote }}
  {{- end }}
  {{- end }}

{{- define "gridctl.fleet" -}}
[kubernetes]
agent_account = "{{ .Release.Namespace }}/{{ .Release.Name }}-agent"
namespaces = {{ toJson .Values.namespaces }}
rack_label = {{ toJson .Values.rackLabel }}
switch_labels = {{ toJson .Values.switchLabels }}

[fleet]
name = {{ toJson .Values.fleet }}
{{ .Values.config.fleet }}
{{- end }}
