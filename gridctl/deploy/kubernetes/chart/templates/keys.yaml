{{- if not .Values.keysSecret }}
{{- $old := lookup "v1" "Secret" .Release.Namespace (include "gridctl.keys" .) }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "gridctl.keys" . }}
  namespace: {{ quote .Release.Namespace }}
  annotations:
    helm.sh/resource-policy: keep  # like the volume whose root key it opens
immutable: true
data:
  {{- range list "passphrase" "sealing-key" }}
  {{ . }}: {{ dig "data" . (randAlphaNum 43 | b64enc) $old }}
  {{- end }}
{{- end }}
