{{- range $name, $text := .Values.config }}
{{- if regexMatch "^[^=#[]+$" (trim $text) }}
{{- fail (printf "config.%s must be TOML text: to read a file, use --set-file config.%s=FILE" $name $name) }}
{{- end }}
{{- end }}
{{- $account := printf "%s/%s-agent" .Release.Namespace .Release.Name }}
{{- $access := dict "agent_account" $account "namespaces" .Values.namespaces "rack_label" .Values.rackLabel "switch_labels" .Values.switchLabels }}
apiVersion: v1
kind: Secret  # notify.toml may hold the URL of a webhook
metadata:
  name: {{ .Release.Name }}-config
  namespace: {{ quote .Release.Namespace }}
data:
  values.json: {{ dict "fleet" (dict "name" .Values.fleet) "kubernetes" $access | toJson | b64enc }}
  {{- range $name, $text := pick .Values.config "fleet" "policy" "notify" }}
  {{- if $text }}
  {{ $name }}.toml: {{ b64enc $text | quote }}
  {{- end }}
  {{- end }}
