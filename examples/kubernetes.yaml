# Runs examples/four_bits_on_nodes.py in four pods; see docs/clusters.md.
# Replace YOUR_IMAGE and YOUR_SHARED_VOLUME, and mount that volume.
apiVersion: v1
kind: Service
metadata: {name: learners}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {job-name: gossip}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: learners}
rules:
- {apiGroups: [""], resources: [pods, services], verbs: [get, list]}
- {apiGroups: [batch], resources: [jobs], verbs: [get, list]}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: learners}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: learners}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: learners}
subjects: [{kind: ServiceAccount, name: learners}]
---
apiVersion: batch/v1
kind: Job
metadata: {name: gossip}
spec:
  completions: 4
  parallelism: 4
  completionMode: Indexed
  backoffLimit: 0
  template:
    spec:
      subdomain: learners
      serviceAccountName: learners
      restartPolicy: Never
      containers:
      - name: learner
        image: YOUR_IMAGE
        command: [python, examples/four_bits_on_nodes.py, --cluster, k8s, --run, YOUR_SHARED_VOLUME]
