{{/* Of a component's pods: (list $ "agent"). */}}
{{- define "gridctl.labels" -}}
{{ dict "app.kubernetes.io/name" "gridctl" "app.kubernetes.io/instance" (first .).Release.Name "app.kubernetes.io/component" (last .) | toJson }}
{{- end }}

{{- define "gridctl.container" -}}
image: {{ required "set image to the NAME:TAG that you built from the Containerfile" .Values.image | quote }}
imagePullPolicy: {{ .Values.imagePullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
{{- end }}

{{- define "gridctl.placement" -}}
enableServiceLinks: false
nodeSelector: { {{- range $key, $value := .nodeSelector }}{{ quote $key }}: {{ quote $value }}, {{ end -}} }
tolerations: {{ toJson .tolerations }}
{{- with .priorityClassName }}
priorityClassName: {{ quote . }}
{{- end }}
{{- end }}

{{/* Further items of a list. */}}
{{- define "gridctl.more" -}}
{{ with . }}{{ toYaml . }}{{ end }}
{{- end }}

{{- define "gridctl.domain" -}}
{{ .Values.controller.domain | default (printf "%s.%s.svc" .Release.Name .Release.Namespace) }}
{{- end }}

{{- define "gridctl.keys" -}}
{{ .Values.keysSecret | default (printf "%s-keys" .Release.Name) }}
{{- end }}
