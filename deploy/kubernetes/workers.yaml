# One run on two hosts with eight GPUs each. Use your training image, with flodl-tw installed.
apiVersion: batch/v1
kind: Job
metadata:
  name: train
spec:
  # Host names are train-0, train-1 and so on. A replacement pod keeps the same name.
  completionMode: Indexed
  completions: 2
  parallelism: 2
  # Do not add a podFailurePolicy: the Job would wait for a dead node's pod to terminate before replacing it.
  # Losing the controller fails every pod, so count the failures of each. This needs Kubernetes 1.29.
  backoffLimitPerIndex: 6
  maxFailedIndexes: 0
  template:
    metadata:
      labels: {app: flodl-worker}
    spec:
      restartPolicy: Never
      # Evict the pod from a dead node after 30 s instead of 300 s.
      tolerations:
        - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 30}
        - {key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute, tolerationSeconds: 30}
      automountServiceAccountToken: false
      enableServiceLinks: false
      # More than flodl-tw's ten minutes, so that ranks can write their checkpoints.
      terminationGracePeriodSeconds: 615
      containers:
        - name: worker
          image: train:latest
          command:
            - flodl-tw
            - join
            - flodl-controller:29500
            - --token-file=/run/secrets/flodl/token
            - --
            - python
            - train.py
          terminationMessagePolicy: FallbackToLogsOnError
          resources:
            limits: {nvidia.com/gpu: 8}
          securityContext:
            allowPrivilegeEscalation: false
          volumeMounts:
            - {name: token, mountPath: /run/secrets/flodl, readOnly: true}
            # NCCL and data loaders need more than the 64 MiB that a container has.
            - {name: shm, mountPath: /dev/shm}
      volumes:
        - name: token
          secret: {secretName: flodl-token, defaultMode: 0444}
        - name: shm
          emptyDir: {medium: Memory}
---
# NCCL uses arbitrary ports, so allow all traffic between workers.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: flodl-worker
spec:
  podSelector:
    matchLabels: {app: flodl-worker}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {app: flodl-worker}
