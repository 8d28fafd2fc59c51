# Two pods with eight ranks each, and one spare pod. See docs/train/launchers.md.
apiVersion: v1
kind: Service
metadata:
  name: lm
spec:  # gives pod N the name lm-N.lm
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    batch.kubernetes.io/job-name: lm
---
apiVersion: batch/v1
kind: Job
metadata:
  name: lm
spec:
  completionMode: Indexed
  completions: 3
  parallelism: 3
  backoffLimit: 300  # counts the pods that exit with 75, to start again from a checkpoint
  podFailurePolicy:
    rules:  # a pod that is evicted or deleted is replaced; a failed training fails the Job
      - action: Ignore
        onPodConditions: [{type: DisruptionTarget, status: "True"}]
      - action: Ignore
        onExitCodes: {operator: In, values: [76, 255]}  # 255: its node has rebooted
      - action: FailJob
        onExitCodes: {operator: NotIn, values: [75]}
  successPolicy:
    rules:  # a pod succeeds only after all ranks have, so do not wait for a spare that has no node
      - succeededCount: 1
  template:
    spec:
      subdomain: lm
      restartPolicy: Never
      terminationGracePeriodSeconds: 120  # for a step and a checkpoint
      automountServiceAccountToken: false
      containers:
        - name: train
          image: registry.example.com/lm:1  # with torch, gridagent and the script
          command: [gridagent, pod, --auto-resume, --pods=3, --spares=1, --ranks-per-pod=8, --, python, train.py]
          env:
            - {name: MASTER_ADDR, value: lm-0.lm}
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: POD_NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - {name: POD_UID, valueFrom: {fieldRef: {fieldPath: metadata.uid}}}
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            - name: POD_JOB_UID
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['batch.kubernetes.io/controller-uid']"}}
          resources:
            limits: {nvidia.com/gpu: 8}
          volumeMounts:
            - {name: gridagent, mountPath: /var/lib/gridagent/pods, subPathExpr: jobs/$(POD_JOB_UID)}
            - {name: shm, mountPath: /dev/shm, subPathExpr: job-$(POD_JOB_UID)}
      volumes:
        - name: gridagent  # the agent's sockets; the pod sees only its own Job's folder
          hostPath: {path: /var/lib/gridagent/pods, type: Directory}
        - name: shm  # a container's own has only 64 MB, and an emptyDir would block `kubectl drain`
          hostPath: {path: /dev/shm, type: Directory}
