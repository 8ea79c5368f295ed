apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: metasrv
  labels:
    app.kubernetes.io/name: metasrv
spec:
  replicas: 3
  serviceName: metasrv-peers
  # All start at once; updates still go one by one, each waiting for the one before to be ready.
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
      # preStop takes 3 s, hand-over and drain 10 s at most.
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
            # Not its name, which DNS caches lead to the previous pod for half a minute.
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
          # The process works. None of these asks for etcd: an outage there must not restart every replica.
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
          # A follower that knows the leader is ready: ready is never "leads".
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 3
          lifecycle:
            preStop:
              # The Service forgets this replica while it still answers; then SIGTERM: it hands leadership over, tells its
              # streams who leads, and ends.
              sleep:
                seconds: 3
          resources:
            # To try out on any machine; `production` asks for more.
            requests: {cpu: 10m, memory: 256Mi}
            # No limit of CPU: a throttled leader renews nothing.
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
