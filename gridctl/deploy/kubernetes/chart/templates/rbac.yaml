{{- /* gridctl/ports/kubernetes/permissions.py says what each right is for. A test keeps the two alike. */}}
{{- define "gridctl.rules.cluster" }}
  - {apiGroups: [""], resources: [nodes], verbs: [get, list, watch, patch]}
  - {apiGroups: [""], resources: [nodes/status], verbs: [patch]}
  - {apiGroups: [""], resources: [pods], verbs: [list]}
  - {apiGroups: [authentication.k8s.io], resources: [tokenreviews], verbs: [create]}
{{- end }}

{{- define "gridctl.rules.jobs" }}
  - {apiGroups: [""], resources: [pods], verbs: [get, list, watch]}
  - {apiGroups: [""], resources: [pods/eviction], verbs: [create]}
  - {apiGroups: [batch], resources: [jobs], verbs: [get, list, watch]}
  - {apiGroups: [policy], resources: [poddisruptionbudgets], verbs: [list, create, patch, delete]}
{{- end }}

{{- define "gridctl.rules.agents" }}
  - {apiGroups: [""], resources: [pods], verbs: [get]}
  - {apiGroups: [""], resources: [configmaps], verbs: [patch], resourceNames: [{{ .Release.Name }}-agent-join]}
{{- end }}

{{- define "gridctl.rules.events" }}
  - {apiGroups: [""], resources: [events], verbs: [create]}
{{- end }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ .Release.Name }}-controller
  namespace: {{ quote .Release.Namespace }}
{{- $all := list "" }}
{{- $scopes := dict "cluster" $all "jobs" (default $all .Values.namespaces) "agents" (list .Release.Namespace) "events" (list "default") }}
{{- range $scope, $namespaces := $scopes }}
{{- range $namespaces }}
{{- $kind := empty . | ternary "ClusterRole" "Role" }}
{{- $name := printf "%s:%s:%s" $.Release.Namespace $.Release.Name $scope }}
{{- $metadata := empty . | ternary (dict "name" $name) (dict "name" $name "namespace" .) | toJson }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}
metadata: {{ $metadata }}
rules:
{{- include (print "gridctl.rules." $scope) $ }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}Binding
metadata: {{ $metadata }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: {{ $kind }}, name: {{ quote $name }}}
subjects:
  - {kind: ServiceAccount, name: {{ $.Release.Name }}-controller, namespace: {{ quote $.Release.Namespace }}}
{{- end }}
{{- end }}
