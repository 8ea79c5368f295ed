apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: datanode
  labels:
    app.kubernetes.io/name: datanode
spec:
  replicas: 3
  serviceName: datanode-peers
  # Pods are created together, so the first start waits for no readiness. An update still replaces one pod at a time.
  podManagementPolicy: Parallel
  # A datanode's id is its ordinal. Ids start at 1, so the pods are datanode-1, datanode-2 and datanode-3.
  ordinals:
    start: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: datanode
  template:
    metadata:
      labels:
        app.kubernetes.io/name: datanode
        metasrv/datanode: "true"
    spec:
      serviceAccountName: datanode
      automountServiceAccountToken: false
      enableServiceLinks: false
      # On SIGTERM, a datanode hands over its regions within 8 s, so it needs no preStop hook.
      terminationGracePeriodSeconds: 15
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      # The regions are on a local file system, so all datanodes must run on the same machine.
      affinity:
        podAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app.kubernetes.io/name: datanode
      containers:
        - name: datanode
          image: metasrv
          command: ["datanode"]
          args: ["run", "--supervised"]
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: POD_NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            # The ordinal stays the same across restarts, as do the pod's volume and DNS name.
            - name: DATANODE_NODE_ID
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}}
            - name: DATANODE_HOST
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: DATANODE_METASRV
              # The Service comes first, because its address is fixed. A replaced pod's name can resolve to its old address for 30 s.
              value: metasrv:3002,metasrv-0.metasrv-peers:3002,metasrv-1.metasrv-peers:3002,metasrv-2.metasrv-peers:3002
            - name: DATANODE_GRPC_ADDR
              value: "[::]:4001"
            # Advertise the IP address, because DNS caches can resolve the pod's name to its old address for 30 s.
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            - name: DATANODE_ADVERTISE_ADDR
              value: "[$(POD_IP)]:4001"
            - name: DATANODE_DATA
              value: /var/lib/datanode
            - name: DATANODE_SHARED
              value: /var/lib/regions
          ports:
            - {name: grpc, containerPort: 4001}
          startupProbe:
            grpc: {port: 4001}
            periodSeconds: 2
            failureThreshold: 30
          livenessProbe:
            grpc: {port: 4001}
            periodSeconds: 10
            timeoutSeconds: 3
            failureThreshold: 6
          # A new pod is ready once its followers are warm. A rolling update and the PodDisruptionBudget wait for that.
          # --live ignores an outage of the storage, which would make all pods unready and block every eviction.
          readinessProbe:
            exec: {command: [datanode, health, --ready, --live]}
            periodSeconds: 5
            timeoutSeconds: 3
          resources:
            requests: {cpu: 10m, memory: 128Mi}
            limits: {memory: 512Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - {name: data, mountPath: /var/lib/datanode}
            - {name: regions, mountPath: /var/lib/regions}
      volumes:
        - name: regions
          persistentVolumeClaim:
            claimName: regions
  # Each datanode's private directory, which holds its lock and its identity.
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 1Gi
