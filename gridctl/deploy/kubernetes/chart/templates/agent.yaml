{{- $own := .Values.agent }}
{{- $labels := include "gridctl.labels" (list . "agent") }}
apiVersion: v1
kind: ServiceAccount  # without any right: its token only proves to the controller which node a pod is on
metadata:
  name: {{ .Release.Name }}-agent
  namespace: {{ quote .Release.Namespace }}
automountServiceAccountToken: false
---
apiVersion: v1
kind: ConfigMap  # the controller writes its address and the fleet's root certificate here
metadata:
  name: {{ .Release.Name }}-agent-join
  namespace: {{ quote .Release.Namespace }}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ .Release.Name }}-agent
  namespace: {{ quote .Release.Namespace }}
spec:
  selector:
    matchLabels: {{ $labels }}
  updateStrategy:
    rollingUpdate: {maxUnavailable: {{ toJson $own.maxUnavailable }}}
  template:
    metadata:
      labels: {{ $labels }}
      annotations:
        kubectl.kubernetes.io/default-container: agent
        {{- range $key, $value := $own.podAnnotations }}
        {{ quote $key }}: {{ quote $value }}
        {{- end }}
    spec:
      serviceAccountName: {{ .Release.Name }}-agent
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      {{- include "gridctl.placement" $own | nindent 6 }}
      {{- with $own.runtimeClassName }}
      runtimeClassName: {{ quote . }}
      {{- end }}
      hostPID: true  # to know and signal the training processes of other pods
      hostNetwork: true  # to see the node's links, and to keep its address
      dnsPolicy: ClusterFirstWithHostNet
      securityContext: {runAsUser: 0, runAsGroup: 0}
      initContainers:
        - name: join
          {{- include "gridctl.agent" . | nindent 10 }}
            - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            - {name: NODE_IP, valueFrom: {fieldRef: {fieldPath: status.hostIP}}}
            - {name: AGENT_TOML, value: {{ replace "$" "$$" .Values.config.agent | toJson }}}
          command:
            - sh
            - -ec
            - |
              printf '%s\n' "$AGENT_TOML" >/var/lib/gridagent/agent.toml
              exec gridagent join --kubernetes /run/gridctl-join --node "$NODE_NAME" --address "$NODE_IP" --port {{ $own.port }}
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
      containers:
        - name: agent
          {{- include "gridctl.agent" . | nindent 10 }}
            # Unlike a mount, this shows a driver that comes later, and needs no runtime of NVIDIA's.
            - {name: GRIDAGENT_HOST_ROOT, value: /proc/1/root}
            # Under such a runtime: NVML, without taking a GPU from the scheduler.
            - {name: NVIDIA_VISIBLE_DEVICES, value: {{ $own.nvidiaVisibleDevices | default "all" | quote }}}
            - {name: NVIDIA_DRIVER_CAPABILITIES, value: utility}
          command: [gridagent, serve]
          ports: [{name: https, containerPort: {{ $own.port }}}]
          readinessProbe: {tcpSocket: {port: https}, periodSeconds: 3}
          securityContext:
            readOnlyRootFilesystem: true
            privileged: {{ $own.privileged }}
            capabilities: {add: [SYS_PTRACE]}
      volumes:
        - {name: home, hostPath: {path: /var/lib/gridagent, type: DirectoryOrCreate}}
        - {name: pods, hostPath: {path: /var/lib/gridagent/pods, type: DirectoryOrCreate}}
        - {name: shm, hostPath: {path: /dev/shm, type: Directory}}
        - {name: tmp, emptyDir: {}}
        - name: join
          projected:
            sources:
              - serviceAccountToken: {audience: gridctl, path: token, expirationSeconds: 600}
              - configMap: {name: {{ .Release.Name }}-agent-join}
        {{- include "gridctl.more" $own.volumes | nindent 8 }}

{{- /* What both containers have. It ends within `env`, so that each can add to that. */}}
{{- define "gridctl.agent" -}}
{{ include "gridctl.container" . }}
resources: {{ toJson .Values.agent.resources }}
volumeMounts:
  - {name: home, mountPath: /var/lib/gridagent}
  - {name: pods, mountPath: /var/lib/gridagent/pods}
  - {name: shm, mountPath: /dev/shm}
  - {name: tmp, mountPath: /tmp}
  - {name: join, mountPath: /run/gridctl-join}
  {{- include "gridctl.more" .Values.agent.volumeMounts | nindent 2 }}
env:
  {{- include "gridctl.more" .Values.agent.env | nindent 2 }}
{{- end }}
