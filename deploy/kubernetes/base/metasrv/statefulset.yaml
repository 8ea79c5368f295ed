apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: metasrv
  labels:
    app.kubernetes.io/name: metasrv
spec:
  replicas: 3
  serviceName: metasrv-peers
  # All pods start together. An update still replaces one pod at a time, and waits until it is ready.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      app.kubernetes.io/name: metasrv
  template:
    metadata:
      labels:
        app.kubernetes.io/name: metasrv
    spec:
      serviceAccountName: metasrv
      automountServiceAccountToken: false
      # Otherwise the Service `metasrv` gives every pod variables METASRV_PORT, METASRV_SERVICE_HOST and so on, which look like settings.
      enableServiceLinks: false
      # preStop takes 3 s, and handing over leadership and closing connections take at most 10 s.
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        seccompProfile:
          type: RuntimeDefault
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: &replicas
            matchLabels:
              app.kubernetes.io/name: metasrv
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: *replicas
      containers:
        - name: metasrv
          image: metasrv
          args: ["serve", "--config", "/etc/metasrv/metasrv.toml"]
          env:
            - name: POD_NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: METASRV_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            # Advertise the IP address, because DNS caches can resolve the pod's name to its old address for 30 s.
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            - name: METASRV_ADVERTISE_ADDR
              value: "[$(POD_IP)]:3002"
            - name: METASRV_ETCD_ENDPOINTS
              valueFrom: {configMapKeyRef: {name: metasrv-etcd, key: endpoints}}
            # For metactl in the pod: kubectl exec metasrv-0 -- metactl status
            - name: METACTL_METASRV
              value: $(METASRV_ADVERTISE_ADDR),metasrv:3002
          ports:
            - {name: grpc, containerPort: 3002}
            - {name: http, containerPort: 3003}
          # /livez does not depend on etcd, so an etcd outage does not restart the replicas.
          startupProbe:
            httpGet: {path: /livez, port: http}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 30
          livenessProbe:
            httpGet: {path: /livez, port: http}
            periodSeconds: 5
            timeoutSeconds: 3
            failureThreshold: 6
          # A replica need not lead to be ready. A standby is ready when it knows the leader.
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 3
          lifecycle:
            preStop:
              # Gives the Service time to remove this replica while it still answers. On SIGTERM, the replica then hands over
              # leadership, tells its clients who leads, and exits.
              sleep:
                seconds: 3
          resources:
            # Small enough for a trial on any machine. The `production` overlay requests more.
            requests: {cpu: 10m, memory: 256Mi}
            # Do not set a CPU limit: a throttled leader cannot renew leases.
            limits: {memory: 1Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - {name: config, mountPath: /etc/metasrv, readOnly: true}
      volumes:
        - name: config
          configMap:
            name: metasrv-config
