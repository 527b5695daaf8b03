# Four ranks with `min_replicas`, and their store. Untested: checked against the schema, but never run on a cluster.
# Replace the image, and train with `devices=1, num_nodes=4`. Delete all of it before the next run: the store stays.
# Create the ReadWriteMany claim `gossip-checkpoints` first, and use `ModelCheckpoint("/checkpoints")`.
apiVersion: v1
kind: Service
metadata: {name: gossip-store}
spec:
  clusterIP: None  # the name leads to the Pod itself
  selector: {run: gossip, role: store}
  ports: [{port: 29500}]
---
apiVersion: v1
kind: Pod
metadata:
  name: gossip-store
  labels: {run: gossip, role: store}
spec:
  restartPolicy: Never  # a new store would not know the run
  containers:
    - name: store
      image: example.com/training:1
      command: [lightning-gossip, store, --host, $(POD_IP), --port, "29500", --stay]
      env:
        - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
        - {name: LIGHTNING_GOSSIP_RUN, value: gossip}
---
apiVersion: batch/v1
kind: Job
metadata: {name: gossip}
spec:
  completionMode: Indexed
  completions: 4
  parallelism: 4
  backoffLimitPerIndex: 3  # restarts of each rank
  podReplacementPolicy: Failed  # only after the old process has ended
  template:
    metadata:
      labels: {run: gossip, role: rank}
    spec:
      restartPolicy: Never
      terminationGracePeriodSeconds: 600  # time to save an emergency checkpoint after SIGTERM
      volumes:
        - {name: checkpoints, persistentVolumeClaim: {claimName: gossip-checkpoints}}
      containers:
        - name: rank
          image: example.com/training:1
          command: [python, train.py]
          volumeMounts: [{name: checkpoints, mountPath: /checkpoints}]
          env:
            - {name: LIGHTNING_GOSSIP_RUN, value: gossip}
            - {name: MASTER_ADDR, value: gossip-store}
            - {name: MASTER_PORT, value: "29500"}
            - {name: TORCHELASTIC_USE_AGENT_STORE, value: "True"}
            - {name: LOCAL_RANK, value: "0"}
            - name: NODE_RANK
              valueFrom:
                fieldRef: {fieldPath: "metadata.annotations['batch.kubernetes.io/job-completion-index']"}
---
# Connections are not authenticated: admit only the run's own Pods, at all ports.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: gossip}
spec:
  podSelector: {matchLabels: {run: gossip}}
  ingress:
    - from: [{podSelector: {matchLabels: {run: gossip}}}]
