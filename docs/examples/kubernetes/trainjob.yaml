# job.yaml for Kubeflow Trainer 2, whose PET_* variables give the layout. Not run with Trainer's controller.
apiVersion: trainer.kubeflow.org/v1alpha1
kind: TrainingRuntime
metadata:
  name: torch-gridagent
  labels: {trainer.kubeflow.org/framework: torch}
spec:
  mlPolicy: {numNodes: 1, torch: {}}
  template:
    spec:
      network: {publishNotReadyAddresses: true}
      replicatedJobs:
        - name: node
          template:
            metadata:
              labels: {trainer.kubeflow.org/trainjob-ancestor-step: trainer}
            spec:
              completionMode: Indexed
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
                    - name: node
                      image: registry.example.com/lm:1  # with torch, gridagent and the script
                      env:
                        - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
                        - {name: POD_NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
                        - {name: POD_UID, valueFrom: {fieldRef: {fieldPath: metadata.uid}}}
                        - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
                        - name: POD_JOB_UID
                          valueFrom: {fieldRef: {fieldPath: "metadata.labels['batch.kubernetes.io/controller-uid']"}}
                      volumeMounts:
                        - {name: gridagent, mountPath: /var/lib/gridagent/pods, subPathExpr: jobs/$(POD_JOB_UID)}
                        - {name: shm, mountPath: /dev/shm, subPathExpr: job-$(POD_JOB_UID)}
                  volumes:
                    - name: gridagent  # the agent's sockets; the pod sees only its own Job's folder
                      hostPath: {path: /var/lib/gridagent/pods, type: Directory}
                    - name: shm  # a container's own has only 64 MB, and an emptyDir would block `kubectl drain`
                      hostPath: {path: /dev/shm, type: Directory}
---
apiVersion: trainer.kubeflow.org/v1alpha1
kind: TrainJob
metadata:
  name: lm
spec:
  runtimeRef: {kind: TrainingRuntime, name: torch-gridagent}
  trainer:
    numNodes: 3  # with the spare
    numProcPerNode: 8
    command: [gridagent, pod, --spares=1, --, python, train.py]
    resourcesPerNode:
      limits: {nvidia.com/gpu: 8}
