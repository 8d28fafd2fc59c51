{{- $own := .Values.controller }}
{{- $labels := include "gridctl.labels" (list . "controller") }}
{{- $listen := printf "$(CHART_NAME).%s:%d" (include "gridctl.domain" .) (int $own.port) }}
{{- if and (gt (int $own.replicas) 1) (not .Values.postgres.secret) }}
{{- fail "several controllers need a database: set postgres.secret and postgres.history" }}
{{- end }}
{{- if and .Values.postgres.history (not .Values.postgres.secret) }}
{{- fail "postgres.history needs postgres.secret; a single controller takes [history] store from config.policy" }}
{{- end }}
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  namespace: {{ quote .Release.Namespace }}
spec:
  clusterIP: None  # each controller has a name; clients find the leader themselves
  publishNotReadyAddresses: true
  selector: {{ $labels }}
  ports: [{name: https, port: {{ $own.port }}}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}
  namespace: {{ quote .Release.Namespace }}
spec:
  serviceName: {{ .Release.Name }}
  replicas: {{ $own.replicas }}
  podManagementPolicy: Parallel  # a controller that cannot start must not hold up the others
  selector:
    matchLabels: {{ $labels }}
  volumeClaimTemplates:
    - metadata: {name: home}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: {{ quote $own.storage }}}}
        {{- with $own.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
  template:
    metadata:
      labels: {{ $labels }}
      annotations:
        gridctl/config: {{ include (print .Template.BasePath "/config.yaml") . | sha256sum | quote }}
        kubectl.kubernetes.io/default-container: controller
    spec:
      serviceAccountName: {{ .Release.Name }}-controller
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      {{- include "gridctl.placement" $own | nindent 6 }}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {{ $labels }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 7440
        runAsGroup: 7440
        fsGroup: 7440
        fsGroupChangePolicy: OnRootMismatch  # else each start would let the group read the keys
        seccompProfile: {type: RuntimeDefault}
      initContainers:
        - name: prepare
          {{- include "gridctl.controller" . | nindent 10 }}
            - {name: CHART_CONFIG, value: /etc/gridctl}
            - {name: CHART_LISTEN, value: {{ quote $listen }}}
            - name: CHART_PASSPHRASE
              valueFrom: {secretKeyRef: {name: {{ include "gridctl.keys" . }}, key: passphrase}}
            {{- if .Values.postgres.secret }}
            - name: CHART_SEALING_KEY
              valueFrom: {secretKeyRef: {name: {{ include "gridctl.keys" . }}, key: sealing-key}}
            - name: CHART_DATABASE
              valueFrom: {secretKeyRef: {name: {{ quote .Values.postgres.secret }}, key: url}}
            - name: CHART_HISTORY
              value: {{ required "set postgres.history to a store that all controllers can write" .Values.postgres.history | quote }}
            {{- end }}
          command: [python, -m, gridctl.deploy.kubernetes.prepare]
      containers:
        - name: controller
          {{- include "gridctl.controller" . | nindent 10 }}
            - {name: GRIDCTL_BIND, value: 0.0.0.0}
          command: [gridctl, watch, --listen, {{ quote $listen }}]
          ports: [{name: https, containerPort: {{ $own.port }}}]
          readinessProbe: {tcpSocket: {port: https}, periodSeconds: 3}
      volumes:
        - {name: config, secret: {secretName: {{ .Release.Name }}-config}}
        - {name: tmp, emptyDir: {}}
        {{- include "gridctl.more" $own.volumes | nindent 8 }}
{{- if gt (int $own.replicas) 1 }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}
  namespace: {{ quote .Release.Namespace }}
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {{ $labels }}
{{- end }}

{{- /* What both containers have. It ends within `env`, so that each can add to that. */}}
{{- define "gridctl.controller" -}}
{{ include "gridctl.container" . }}
resources: {{ toJson .Values.controller.resources }}
securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
volumeMounts:
  - {name: home, mountPath: /var/lib/gridctl}
  - {name: config, mountPath: /etc/gridctl}
  - {name: tmp, mountPath: /tmp}
  {{- include "gridctl.more" .Values.controller.volumeMounts | nindent 2 }}
env:
  - {name: CHART_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
  {{- include "gridctl.more" .Values.controller.env | nindent 2 }}
{{- end }}
