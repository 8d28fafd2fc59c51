# job.yaml as a JobSet, which creates the headless Service. Not run with JobSet's controller.
apiVersion: jobset.x-k8s.io/v1alpha2
kind: JobSet
metadata:
  name: lm
spec:
  network: {enableDNSHostnames: true, publishNotReadyAddresses: true}
  replicatedJobs:
    - name: node
      replicas: 1  # ranks and spares are in one Job
      template:
        spec:
          completionMode: Indexed
          completions: 3
          parallelism: 3
          backoffLimit: 0
          podFailurePolicy:
            rules:  # a pod that is evicted or deleted is replaced; a failed training fails the Job
              - action: Ignore
                onPodConditions: [{type: DisruptionTarget, status: "True"}]
              - action: Ignore
                onExitCodes: {operator: In, values: [76, 255]}
          successPolicy:
            rules:  # a pod succeeds only after all ranks have, so do not wait for a spare that has no node
              - succeededCount: 1
          template:
            spec:
              restartPolicy: Never
              automountServiceAccountToken: false
              containers:
                - name: train
                  image: registry.example.com/lm:1  # with torch, gridagent and the script
                  command: [gridagent, pod, --pods=3, --spares=1, --ranks-per-pod=8, --, python, train.py]
                  env:
                    - {name: MASTER_ADDR, value: lm-node-0-0.lm}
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
