# Three processes of this example in a namespace of their own, as datanodes of the metasrv in the namespace `metasrv`.
# They need the Secret pairs-tls. See docs/deploy/containers.md.
apiVersion: v1
kind: Namespace
metadata:
  name: pairs
  labels: {pod-security.kubernetes.io/enforce: restricted}
---
# Clients ask any of them.
apiVersion: v1
kind: Service
metadata: {name: pairs, namespace: pairs}
spec:
  selector: {app.kubernetes.io/name: pairs}
  ports: [{port: 7001}]
---
# The example's own port has no TLS. It admits only this namespace, and the probes of metasrv's leader.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: pairs, namespace: pairs}
spec:
  podSelector: {matchLabels: {app.kubernetes.io/name: pairs}}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector: {}
        - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: metasrv}}
          podSelector: {matchLabels: {app.kubernetes.io/name: metasrv}}
---
# The example stores on one machine's file system.
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: pairs, namespace: pairs}
spec:
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 1Gi}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: pairs, namespace: pairs}
spec:
  replicas: 3
  serviceName: pairs
  podManagementPolicy: Parallel
  # The ordinal is the node id, and 0 is none.
  ordinals: {start: 1}
  selector: &pods
    matchLabels: {app.kubernetes.io/name: pairs}
  template:
    metadata:
      labels:
        app.kubernetes.io/name: pairs
        # For the NetworkPolicy of metasrv: it lets them in, and lets the leader ask their ports.
        metasrv/client: "true"
        metasrv/datanode: "true"
    spec:
      automountServiceAccountToken: false
      # On SIGTERM it hands its regions over, within 10 s.
      terminationGracePeriodSeconds: 15
      securityContext: {runAsNonRoot: true, runAsUser: 65532, fsGroup: 65532, seccompProfile: {type: RuntimeDefault}}
      affinity:
        podAffinity:
          requiredDuringSchedulingIgnoredDuringExecution: [{topologyKey: kubernetes.io/hostname, labelSelector: *pods}]
      containers:
        - name: pairs
          image: embed:dev
          # With IPv6, write "[$(POD_IP)]:7001".
          command: [embed, $(NODE_ID), "$(POD_IP):7001", "metasrv.metasrv.svc:3002", /pairs]
          env:
            - name: NODE_ID
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}}
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            - {name: TLS_CA, value: /etc/tls/ca.crt}
            - {name: TLS_CERTIFICATE, value: /etc/tls/tls.crt}
            - {name: TLS_KEY, value: /etc/tls/tls.key}
          # Ready once metasrv has answered the first heartbeat, and the pod's followers have loaded.
          readinessProbe: {exec: {command: [embed, ready, "7001"]}, periodSeconds: 2, timeoutSeconds: 2}
          resources: {requests: {cpu: 10m, memory: 32Mi}, limits: {memory: 256Mi}}
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: pairs, mountPath: /pairs}
            # Each pod gets only its own key. Kubernetes does not update such mounts, so restart the pods after a renewal.
            - {name: tls, mountPath: /etc/tls/ca.crt, subPath: ca.crt, readOnly: true}
            - {name: tls, mountPath: /etc/tls/tls.crt, subPathExpr: $(NODE_ID).crt, readOnly: true}
            - {name: tls, mountPath: /etc/tls/tls.key, subPathExpr: $(NODE_ID).key, readOnly: true}
      volumes:
        - {name: pairs, persistentVolumeClaim: {claimName: pairs}}
        - {name: tls, secret: {secretName: pairs-tls, defaultMode: 0440}}
