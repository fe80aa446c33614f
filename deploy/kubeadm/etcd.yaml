# A patch for kubeadm's static pod: give this folder to kubeadm with --patches.
# kubeadm makes etcd's keys and data directory readable only by root, so the node has to run as
# root. It needs none of root's capabilities.
spec:
  containers:
    - name: etcd
      securityContext:
        runAsUser: 0
        runAsGroup: 0
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities:
          drop: [ALL]
