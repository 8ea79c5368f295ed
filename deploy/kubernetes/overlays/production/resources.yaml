# A heartbeat that lists 100 regions costs a leader about 0.1 ms of CPU (README.md); a takeover wants a whole core for a moment.
# Any replica may lead, so all are alike. docs/sizing.md says how much memory your fleet needs.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: metasrv
spec:
  template:
    spec:
      containers:
        - name: metasrv
          resources:
            requests: {cpu: "1", memory: 1Gi}
            limits: {memory: 2Gi}
